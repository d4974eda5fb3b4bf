//! `landline bench`, which the published results depend on.

use serde_json::Value;
use tokio::process::Command;

use crate::{
    fixture::{Backend, Fixture, node::binary},
    for_one_backend,
};

for_one_backend!(the_load_generator_accounts_for_every_message, messages_beyond_the_limit_on_outstanding_ones_are_not_lost);

async fn the_load_generator_accounts_for_every_message(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let endpoint = format!("--endpoint=http://{}", fixture.nodes[0].address);
    let bench = async |load: &str| {
        Command::new(binary()).args(["bench", "--messages=200", &endpoint]).args(load.split(' ')).output().await
    };
    for load in [
        "latency",
        // Fills the socket buffers in both directions.
        "end-to-end --bytes=50000 --connections=1",
        "drain --exactly-once --streams=3 --connections=3 --max-outstanding=10",
        "drain --interleave-keys --keys=7 --streams=3 --max-outstanding=10",
    ] {
        let output = bench(load).await.unwrap();
        assert!(output.status.success(), "{load}: {}", String::from_utf8_lossy(&output.stderr));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        for (field, expected) in [("published", 200), ("delivered", 200), ("lost", 0), ("out_of_order", 0)] {
            assert_eq!(report[field], expected, "{load}: {field}");
        }
    }
    let timed = Command::new(binary()).args(["bench", "end-to-end", "--seconds=1", &endpoint]).output().await.unwrap();
    let report: Value = serde_json::from_slice(&timed.stdout).unwrap();
    assert!(report["seconds"].as_f64().unwrap() >= 1.0, "{report}");
    assert!(report["published"].as_u64().unwrap() >= 100, "{report}");
    assert_eq!(report["delivered"], report["published"]);
    assert_eq!(report["lost"], 0);
    let rejected = bench("publish --interleave-keys").await.unwrap();
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("--interleave-keys applies only"));
}

async fn messages_beyond_the_limit_on_outstanding_ones_are_not_lost(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("MAX_INFLIGHT_PER_SUBSCRIPTION", "100")]).await;
    let endpoint = format!("--endpoint=http://{}", fixture.nodes[0].address);

    let arguments = ["bench", "hold", "--messages=200", "--keys=200", "--patience-seconds=1", &endpoint];
    let output = Command::new(binary()).args(arguments).output().await.unwrap();

    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("MAX_INFLIGHT_PER_SUBSCRIPTION"), "{error}");
}
