//! The whole fault matrix in an order chosen by a seed, with strict bounds. tests/support/steps/crash runs it and describes its
//! variables.

use std::{
    collections::BTreeMap,
    env,
    str::FromStr,
    time::{Duration, Instant},
};

use rand::{Rng, SeedableRng, rngs::StdRng};

use super::{
    faults::{Fault, Round},
    installation::{Layout, balancer::BalancerKind, store::StoreKind},
    load::Pace,
    rule::{Rule, assert_none},
    run::{Bounds, Run},
    workload::Size,
};

macro_rules! long_runs {
    ($($name:ident $store:ident),+) => {
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "takes minutes, and needs brokers, load balancers and Google's clients; run tests/support/steps/crash"]
            async fn $name() {
                behind_each_balancer(StoreKind::$store).await;
            }
        )+
    };
}

long_runs!(embedded Embedded, redis Redis, sentinel Sentinel, redis_cluster Cluster, postgres Postgres, postgres_standby Standby);

fn setting<T: FromStr>(name: &str) -> Option<T> {
    let value = env::var(format!("LANDLINE_CRASH_{name}")).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("LANDLINE_CRASH_{name} cannot be {value:?}")))
}

fn words(name: &str) -> Option<Vec<&'static str>> {
    setting::<String>(name).map(|text| text.leak().split_whitespace().collect())
}

#[derive(Default)]
struct Tally {
    rounds: usize,
    failed: usize,
}

async fn behind_each_balancer(store: StoreKind) {
    let seed = setting("SEED").unwrap_or_else(rand::random::<u64>);
    eprintln!("LANDLINE_CRASH_SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed ^ store as u64);
    let named = |name| BalancerKind::ALL.into_iter().find(|kind| kind.program() == name).expect("haproxy, nginx or traefik");
    let balancers = words("BALANCERS").map_or(BalancerKind::ALL.to_vec(), |names| names.into_iter().map(named).collect());
    let size = Size {
        languages: words("CLIENTS").unwrap_or_else(|| vec!["python", "go", "node", "java"]),
        plain_topics: setting("TOPICS").unwrap_or(20),
        pace: Pace { interval: Duration::from_millis(setting("PACE_MS").unwrap_or(500)), backlog: 100 },
    };
    let duration = Duration::from_secs(setting("SECONDS").unwrap_or(1800)) / balancers.len() as u32;
    let bounds = if setting("GENEROUS").unwrap_or(false) { Bounds::GENEROUS } else { Bounds::STRICT };
    let skipped = words("SKIP").unwrap_or_default();
    let mut tallies = BTreeMap::<String, Tally>::new();
    let mut breaches = Vec::new();
    for balancer in balancers {
        // Each installation has a generator of its own, so that its rounds do not depend on how far the previous one got.
        let mut random = StdRng::from_rng(&mut random);
        let node_scope = setting("NODE_SCOPE").unwrap_or(random.random_ratio(1, 3));
        let layout = Layout {
            store,
            balancer,
            node_scope,
            secured: balancer == BalancerKind::Haproxy,
            encrypted: balancer != BalancerKind::Nginx,
        };
        let mut known = Fault::all(layout, &size.languages);
        known.retain(|fault| !skipped.iter().any(|word| fault.to_string().contains(word)));
        assert!(!known.is_empty(), "LANDLINE_CRASH_SKIP leaves no fault");
        let mut run = Run::start(layout, &size, bounds).await;
        let end = Instant::now() + duration;
        let rounds: Box<dyn Iterator<Item = Round>> = match words("ROUNDS") {
            Some(texts) => Box::new(texts.into_iter().map(|text| Round::parse(text, &known))),
            None => Box::new(
                std::iter::repeat_with(|| Round::shuffled(&known, &mut random)).flatten().take_while(|_| Instant::now() < end),
            ),
        };
        let mut is_working = true;
        for round in rounds {
            let found = run.round(&round).await;
            for fault in &round.faults {
                let tally = tallies.entry(fault.to_string()).or_default();
                tally.rounds += 1;
                tally.failed += usize::from(!found.is_empty());
            }
            if !found.is_empty() {
                run.site.nodes.iter().for_each(|node| eprintln!("--- log of the node at {}:\n{}", node.address, node.log_tail()));
            }
            is_working = found.iter().all(|breach| breach.rule != Rule::Recovery);
            breaches.extend(found);
            if !is_working {
                break;
            }
        }
        if is_working {
            breaches.extend(run.drain().await);
            run.finish().await;
        }
    }
    eprintln!("{:<28} rounds failed", "fault");
    tallies.iter().for_each(|(fault, tally)| eprintln!("{fault:<28} {:>6} {:>6}", tally.rounds, tally.failed));
    assert_none(&breaches);
}
