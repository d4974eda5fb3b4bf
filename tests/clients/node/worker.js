'use strict';
// A worker of the subscriber matrix. matrix/worker.py describes its arguments, commands and output.

const {createInterface} = require('node:readline');
const {setTimeout: sleep} = require('node:timers/promises');
const {PubSub} = require('@google-cloud/pubsub');

const [id, limit, streams] = process.argv.slice(2);
const pubsub = new PubSub({projectId: 'shop'});

async function handle(message) {
  console.log('run', message.attributes.job, message.deliveryAttempt);
  await sleep(message.attributes.seconds * 1000);
  console.log('done', message.attributes.job);
  message.ack();
}

function subscribe() {
  const flow = Number(limit) ? {flowControl: {maxMessages: Number(limit)}} : {};
  const streaming = Number(streams) ? {streamingOptions: {maxStreams: Number(streams)}} : {};
  const subscription = pubsub.subscription(id, {...flow, ...streaming, closeOptions: {behavior: 'WAIT'}});
  return subscription.on('error', error => console.error(error.message)).on('message', handle);
}

async function main() {
  let subscription;
  await pubsub.subscription(id).exists();

  console.log('ready');
  for await (const command of createInterface({input: process.stdin})) {
    if (command === 'start') subscription = subscribe();
    else await subscription.close();
  }
}

main();
