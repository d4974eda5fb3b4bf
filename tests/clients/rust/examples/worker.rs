//! A worker of the subscriber matrix. matrix/worker.py describes its arguments, commands and output.

use std::{sync::Arc, time::Duration};

use google_cloud_pubsub::subscriber::{MessageStream, ShutdownBehavior, handler::Handler};
use landline_rust_client_tests::Clients;
use tokio::sync::Semaphore;

const DEFAULT_LIMIT: u32 = 1000;

#[tokio::main]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [id, limit, _streams, deadline] = arguments.try_into().expect("four arguments");
    let limit = Some(limit.parse().expect("a limit")).filter(|limit| *limit > 0).unwrap_or(DEFAULT_LIMIT);
    let deadline: u64 = deadline.parse().expect("an ack deadline");

    let endpoint = format!("http://{}", std::env::var("PUBSUB_EMULATOR_HOST").expect("PUBSUB_EMULATOR_HOST"));
    let client = Clients::anonymous(&endpoint, "projects/shop".into()).await.subscriber;
    let mut running = None;

    // This blocks only the main thread, which is not one of the runtime's workers.
    println!("ready");
    for command in std::io::stdin().lines() {
        if command.expect("a command") == "start" {
            let mut builder = client
                .subscribe(format!("projects/shop/subscriptions/{id}"))
                .set_max_outstanding_messages(limit)
                .set_shutdown_behavior(ShutdownBehavior::WaitForProcessing);
            if deadline > 0 {
                builder = builder.set_max_lease_extension(Duration::from_secs(deadline));
            }

            let stream = builder.build();
            running = Some(stream.shutdown_token());
            tokio::spawn(receive(stream, limit));
        } else if let Some(running) = running.take() {
            running.shutdown().await;
        }
    }
}

/// Reads the stream only while a handler is free.
async fn receive(mut stream: MessageStream, limit: u32) {
    let handlers = Arc::new(Semaphore::new(limit as usize));
    loop {
        let permit = handlers.clone().acquire_owned().await;
        let Some(delivery) = stream.next().await else { return };
        let (message, handler) = delivery.expect("a message");

        let job = message.attributes["job"].clone();
        let duration = Duration::from_secs(message.attributes["seconds"].parse().expect("seconds"));
        println!("run {job} {}", handler.delivery_attempt().unwrap_or_default());
        tokio::spawn(async move {
            tokio::time::sleep(duration).await;
            println!("done {job}");
            match handler {
                Handler::ExactlyOnce(handler) => handler.confirmed_ack().await.unwrap_or_else(|error| eprintln!("{error}")),
                handler => handler.ack(),
            }
            drop(permit);
        });
    }
}
