// Functions of both generations for the Node.js Functions Framework. Each prints what it receives.
const net = require("node:net");
const functions = require("@google-cloud/functions-framework");

// The framework has no option for the address, and would listen on every interface.
const listen = net.Server.prototype.listen;
net.Server.prototype.listen = function (port, callback) {
  return listen.call(this, port, "127.0.0.1", callback);
};

const report = (topic, id, message) => console.log(JSON.stringify({ topic, id, message }));

exports.first = async (message, context) => report(context.resource.name, context.eventId, message);

functions.cloudEvent("second", async (event) =>
  report(event.source.replace("//pubsub.googleapis.com/", ""), event.id, event.data.message),
);
