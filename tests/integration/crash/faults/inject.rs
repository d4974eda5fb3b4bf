//! Starts a fault, and returns its repair.

use std::{fs, time::Duration};

use landline::api::proto::pubsub::{ModifyPushConfigRequest, PushConfig};
use tonic::Code;

use super::{
    Failure, Fault, Part, clients, overload, partitions, resharding, rollback, servers, snapshot, standby, undo, vanishing,
};
use crate::crash::{
    installation::{
        key_file,
        process::{Frozen, Slowed},
        write_keys,
    },
    run::Run,
    workload::{catalog::until_done, endpoint::Behavior},
};

/// The drain delay, the drain and the closing of the broker together take less.
const STOP_DEADLINE: Duration = Duration::from_secs(90);

pub type Repair = Box<dyn FnOnce(&mut Run)>;

/// The repair of a fault that lasts as long as a value.
pub fn dropping(guard: impl Sized + 'static) -> Repair {
    Box::new(move |_| drop(guard))
}

/// Freezes or slows down a process.
pub fn suspend(id: u32, failure: Failure) -> Repair {
    match failure {
        Failure::Frozen => dropping(Frozen::new(id)),
        Failure::Slow => dropping(Slowed::new(id)),
        _ => unreachable!("{failure:?} is not in the matrix for this part"),
    }
}

pub async fn inject(fault: Fault, run: &mut Run) -> Repair {
    let Fault { part, failure } = fault;
    match part {
        Part::Node(number) if failure == Failure::Vanished => vanishing::node(number, run),
        Part::Primary if failure == Failure::Vanished => vanishing::primary(run),
        Part::Replica if failure == Failure::Vanished => vanishing::replica(run),
        Part::Primary if failure == Failure::Demoted => standby::switch_over(run),
        Part::Replica if failure == Failure::Missing => standby::lose_beside_archiver(run).await,
        Part::Writer => vanishing::writer(run).await,
        Part::Zone => partitions::zone(run).await,
        Part::Link | Part::Requests | Part::Responses => partitions::link(part, run).await,
        Part::Replication => partitions::replication(run),
        Part::Broker | Part::Installation => rollback::restore(part == Part::Installation, run).await,
        Part::Snapshot => snapshot::take_twice(run).await,
        Part::Undo => undo::interrupt(run).await,
        Part::Node(number) => node(number, failure, run),
        Part::AllNodes => {
            run.site.nodes.iter_mut().for_each(|node| node.kill());
            Box::new(|run| run.site.nodes.iter_mut().for_each(|node| node.restart()))
        }
        Part::Balancer => balancer(failure, run),
        Part::Primary => servers::primary(failure, run).await,
        Part::Replica => servers::replica(failure, run),
        Part::Slots => resharding::move_slots(run),
        Part::Shard => resharding::add_shard(run),
        Part::Table => servers::lock_table(run).await,
        Part::Row => servers::lock_row(run).await,
        Part::Reader => servers::freeze_reader(run).await,
        Part::Warehouse => servers::warehouse(failure, run).await,
        Part::Endpoint => endpoint(failure, run).await,
        Part::OtherEndpoints => clients::hang_other_endpoints(run).await,
        Part::Bucket => {
            let unmounted = run.site.bucket.with_extension("unmounted");
            fs::rename(&run.site.bucket, &unmounted).unwrap();
            Box::new(|run| fs::rename(unmounted, &run.site.bucket).unwrap())
        }
        Part::Keys => keys(failure, run),
        Part::Client(language) => library(language, failure, run),
        Part::Stream => clients::pause_stream(run).await,
        Part::Publishers if failure == Failure::Frozen => clients::stall_uploads(run).await,
        Part::Publishers if failure == Failure::Impatient => clients::abandon_publishes(run).await,
        Part::Publishers => overload::start(run).await,
    }
}

fn node(number: usize, failure: Failure, run: &mut Run) -> Repair {
    let node = &mut run.site.nodes[number];
    match failure {
        Failure::Killed => node.kill(),
        Failure::Restarted | Failure::Reconfigured => {
            node.terminate();
            let status = node.wait(STOP_DEADLINE);
            assert!(status.is_some_and(|status| status.success()), "a node that was asked to stop ended with {status:?}");
        }
        Failure::Dropped => return partitions::reset(number, run),
        _ => return suspend(node.id(), failure),
    }
    if failure == Failure::Reconfigured {
        node.spec.env.push(("CONNECTORS_GCP_WORKERS".into(), (1 + run.rounds % 4).to_string()));
    }
    Box::new(move |run| run.site.nodes[number].restart())
}

/// Every round brings a new version, so the files only ever gain some.
fn keys(failure: Failure, run: &Run) -> Repair {
    let (directory, nodes) = (run.site.directory.path().to_owned(), run.site.nodes.len());
    let versions = run.rounds as u32 + 1;
    if failure == Failure::Rotated {
        write_keys(&directory, 0, versions);
    } else {
        (0..nodes).for_each(|node| fs::remove_file(key_file(&directory, node)).unwrap());
    }
    Box::new(move |_| (0..nodes).for_each(|node| write_keys(&directory, node, versions)))
}

fn balancer(failure: Failure, run: &mut Run) -> Repair {
    let balancer = &mut run.site.balancer;
    match failure {
        Failure::Killed => balancer.kill(),
        Failure::Restarted => balancer.terminate(),
        Failure::Dropped => return dropping(run.site.entrances.iter().map(|link| link.cut()).collect::<Vec<_>>()),
        Failure::Reconfigured => {
            balancer.reload();
            return dropping(());
        }
        _ => return suspend(balancer.id(), failure),
    }
    Box::new(|run| run.site.balancer.launch())
}

async fn endpoint(failure: Failure, run: &Run) -> Repair {
    let endpoint = &run.workload.endpoint;
    let behavior = match failure {
        Failure::Killed => Behavior::Down,
        Failure::Frozen => Behavior::Frozen,
        Failure::Slow => Behavior::Slow,
        Failure::Dropped => Behavior::Dropping,
        Failure::Full => Behavior::Full,
        _ => {
            let api = &run.workload.lane("push").api;
            let push_config = Some(PushConfig { push_endpoint: endpoint.url(&run.rounds.to_string()), ..Default::default() });
            until_done(api, ModifyPushConfigRequest { subscription: api.subscription("push"), push_config }, Code::Ok).await;
            Behavior::Healthy
        }
    };
    dropping(endpoint.behave(behavior))
}

fn library(language: &'static str, failure: Failure, run: &mut Run) -> Repair {
    let library = run.workload.library(language);
    match failure {
        Failure::Killed => {
            library.kill();
            Box::new(|run| run.workload.library(language).launch())
        }
        Failure::Dropped => dropping(run.site.entrances[library.entrance].cut()),
        _ => suspend(library.id(), failure),
    }
}
