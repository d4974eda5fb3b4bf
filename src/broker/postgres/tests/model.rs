//! Random operations against the reference model, and concurrent callers against the history checker.

use conformance::{
    account::{self, Account, Kinds, kinds},
    ledger::{self, Plan},
};
use proptest::prelude::*;

use super::{pair::Pair, *};

/// Chance per packet, in thousandths, that a connection breaks.
const BREAKS: u32 = 8;

#[derive(Debug, Clone)]
enum Step {
    Call(account::Step),
    Trim,
    Compact,
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![2 * account::WEIGHT => account::step().prop_map(Step::Call), 3 => Just(Step::Trim), 5 => Just(Step::Compact), 1 => Just(Step::Restart)]
}

async fn run(steps: Vec<Step>, kinds: Kinds, spill_threshold: u64) {
    let mut rig = pair::Rig::new().await;
    let mut account = Account::open(&mut rig, kinds, "x".repeat(1000)).await;
    for step in steps {
        rig.broker.nodes.iter().for_each(|broker| broker.node.spill_threshold.store(spill_threshold, Relaxed));
        match step {
            Step::Call(step) => account.take(&rig, step).await,
            Step::Trim => _ = maintenance::round(&rig.broker.nodes[0].node).await.unwrap(),
            Step::Compact => compact(&rig.broker.nodes[1], &rig.topic).await,
            Step::Restart => {
                rig.broker = Pair::open(rig.broker.url.clone(), &rig.clock).await;
                account.attach(&rig);
            }
        }
        account.check(&rig).await;
    }
    account.drain(&rig).await;
}

fn config() -> ProptestConfig {
    ProptestConfig { cases: 10, max_shrink_time: 30_000, failure_persistence: None, ..ProptestConfig::default() }
}

mod weekly {
    use super::*;

    proptest! {
        #![proptest_config(config())]

        #[test]
        #[ignore = "needs PostgreSQL; run tests/run"]
        fn two_nodes_follow_the_reference_model(
            steps in prop::collection::vec(step(), 1..120),
            kinds in kinds(),
            spill_threshold in prop_oneof![Just(4), Just(30), Just(spill::THRESHOLD)],
        ) {
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(run(steps, kinds, spill_threshold));
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs PostgreSQL; run tests/run"]
    async fn competing_nodes_produce_a_valid_history() {
        for seed in ledger::seeds() {
            let url = empty_schema();
            let mut rig = Rig::on(&url).await;
            let other = rig.peer(&url).await.broker;
            if seed % 2 == 0 {
                [&rig.broker, &other].iter().for_each(|broker| broker.node.spill_threshold.store(4, Relaxed));
            }
            ledger::run(&mut rig, &[other], Plan::of(seed, 4, 50), seed, |_| {}).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs PostgreSQL; run tests/run"]
    async fn broken_connections_produce_a_valid_history() {
        let server = Server::start("");
        for seed in ledger::seeds() {
            let proxies = [Proxy::start(server.port), Proxy::start(server.port)];
            let [here, there] = proxies.each_ref().map(|proxy| format!("{}?schema=s{seed}", server::url(&[proxy.port])));
            let mut rig = Rig::on(&here).await;
            let other = rig.peer(&there).await.broker;
            let disturb =
                |on: bool| (0..).zip(&proxies).for_each(|(n, proxy)| proxy.break_at_random(seed ^ n, BREAKS * u32::from(on)));
            ledger::run(&mut rig, &[other], Plan::of(seed, 4, 50), seed, disturb).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn nodes_behind_pgbouncer_produce_a_valid_history() {
    let server = Server::start("");
    let pooler = server.pgbouncer();
    for seed in ledger::seeds().take(4) {
        let url = format!("{}?schema=s{seed}", server::url(&[pooler.port]));
        let mut rig = Rig::on(&url).await;
        let other = rig.peer(&url).await.broker;
        ledger::run(&mut rig, &[other], Plan::of(seed, 4, 50), seed, |_| {}).await;
    }
}
