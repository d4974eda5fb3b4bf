use futures::FutureExt;
use proptest::prelude::*;

use super::*;
use crate::budget::{Chunks, Revoked, Transfer, ledger::DENIAL_PERIOD};

const MIB: usize = 1 << 20;

fn bytes(capacity: usize) -> Arc<MemoryPool> {
    MemoryPool::new("test", capacity)
}

fn take(pool: &Arc<MemoryPool>, name: &str, size: usize) -> Option<Permit> {
    let mut permit = pool.account(name).permit();
    permit.try_resize(size).then_some(permit)
}

/// Lets each name take permits of this size until it gets no more.
fn fill(pool: &Arc<MemoryPool>, names: impl Iterator<Item = String>, size: usize) -> Vec<Permit> {
    names.flat_map(|name| std::iter::from_fn(move || take(pool, &name, size))).collect()
}

/// As many small pushes as the subscription can start.
fn push_requests(pool: &Arc<MemoryPool>, name: &str) -> Vec<Permit> {
    let account = pool.account(name).in_tier(Tier::Response);
    let request = || {
        let mut permit = account.permit();
        permit.try_resize(32 << 10).then_some(permit)
    };
    std::iter::from_fn(request).collect()
}

fn subscriptions(project: &str, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |n| format!("projects/{project}/subscriptions/s{n}"))
}

#[test]
fn one_resource_gets_at_most_half_of_a_pool_and_one_project_two_thirds() {
    for (count, expected) in [(1, 420..=500), (1000, 580..=667)] {
        let pool = &bytes(1000 * MIB);
        let held = fill(pool, subscriptions("bad", count), 10 * MIB).len() * 10;
        assert!(expected.contains(&held), "{count}: {held}");
        assert!(take(pool, "projects/good/topics/t", 200 * MIB).is_some());
    }
}

#[test]
fn a_resource_that_holds_little_finds_room_beside_any_number_of_large_holders() {
    let pool = &bytes(128 * MIB);
    let projects: Vec<_> = (0..100).map(|n| format!("p{n}")).collect();
    let _held = fill(pool, projects.iter().flat_map(|project| subscriptions(project, 20)), 2 * MIB);
    assert!(take(pool, "projects/new/subscriptions/large", 2 * MIB).is_none());
    assert!(take(pool, "projects/p0/subscriptions/small", MIB).is_some());
}

#[test]
fn a_permit_larger_than_the_pool_is_granted_to_one_holder_at_a_time() {
    let pool = &bytes(16 * MIB);
    let mut growing = take(pool, "projects/a/topics/t", MIB).unwrap();
    assert!((2..=40).all(|size| growing.try_resize(size * MIB)));
    assert!(take(pool, "projects/b/topics/t", 40 * MIB).is_none());
    drop(growing);
    assert!(take(pool, "projects/b/topics/t", 40 * MIB).is_some());
}

/// Long holdings of many projects, which leave no room in their tier.
fn fill_long_tier(pool: &Arc<MemoryPool>) -> Vec<Permit> {
    let hold = |number| {
        let mut permit = pool.account(&format!("projects/p{number}/subscriptions/s")).in_tier(Tier::Long).permit();
        permit.try_resize(MIB).then_some(permit)
    };
    (0..).map_while(hold).collect()
}

#[tokio::test(start_paused = true)]
async fn long_holdings_leave_room_for_a_short_one_of_any_size() {
    let pool = &bytes(64 * MIB);
    let held = fill_long_tier(pool);
    assert!((44..=48).contains(&held.len()), "{}", held.len());
    assert!(take(pool, "projects/p0/subscriptions/s", 100 * MIB).is_some());
}

#[tokio::test(start_paused = true)]
async fn one_project_leaves_room_in_the_long_tier() {
    let pool = &bytes(64 * MIB);
    let hold = |name: String, size| {
        let mut permit = pool.account(&name).in_tier(Tier::Long).permit();
        permit.try_resize(size).then_some(permit)
    };

    let _held: Vec<_> = subscriptions("slow", 1000).filter_map(|name| hold(name, MIB / 4)).collect();
    let other = pool.account("projects/other/subscriptions/s").in_tier(Tier::Long);
    assert!(other.acquire(5 * MIB).now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn small_holdings_that_grow_a_little_stay_within_their_tier() {
    let pool = &bytes(64 * MIB);
    let hold = |name: String| {
        let mut permit = pool.account(&name).in_tier(Tier::Long).permit();
        permit.try_resize(MIB / 4).then(|| permit.resize(MIB / 4 + 1)).map(|()| permit)
    };

    let _held: Vec<_> = subscriptions("p", 1000).filter_map(hold).collect();
    assert!((36 * MIB..=41 * MIB).contains(&pool.usage(0).used), "{}", pool.usage(0).used);
}

#[tokio::test(start_paused = true)]
async fn a_small_holding_is_not_reclaimed_and_does_not_block_a_waiter() {
    let pool = &bytes(64 * MIB);
    let [small, large, waiter] = ["small", "large", "waiter"].map(|name| pool.account(name).in_tier(Tier::Long));
    let _held = [small.acquire(MIB).await, large.acquire(12 * MIB).await];

    tokio::select! {
        biased;
        _ = waiter.acquire(32 * MIB) => {}
        () = small.reclaimed() => panic!("it was reclaimed"),
        () = tokio::time::sleep(SHORT_HOLD) => panic!("the waiter is blocked"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_denied_request_finds_room_when_it_is_retried() {
    let pool = &bytes(128 * MIB);
    let mut busy = fill(pool, subscriptions("p", 4), MIB);
    tokio::time::advance(DENIAL_PERIOD).await;
    assert!(take(pool, "projects/p/subscriptions/large", 30 * MIB).is_none());

    for _ in 0..busy.len() {
        busy.remove(0);
        busy.extend(fill(pool, subscriptions("p", 4), MIB));
    }
    assert!(take(pool, "projects/p/subscriptions/large", 30 * MIB).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_wait_holds_nothing_and_its_reservation_expires() {
    let pool = &bytes(16 * MIB);
    let held = take(pool, "projects/a/topics/t", 12 * MIB);
    assert!(pool.account("projects/b/topics/t").acquire(8 * MIB).now_or_never().is_none());
    drop(held);
    assert_eq!(pool.usage(0).used, 0);

    assert!(take(pool, "projects/c/topics/t", 8 * MIB).is_none());
    tokio::time::advance(DENIAL_PERIOD).await;
    assert!(take(pool, "projects/d/topics/t", 8 * MIB).is_some());
}

/// Lets each name wait for the whole pool, and returns their last characters in the order of the grants.
async fn order_of_turns(names: &[&str]) -> String {
    let pool = &bytes(16 * MIB);
    let first = pool.account("projects/c/topics/s").acquire(16 * MIB).await;
    let order = Mutex::new(Vec::new());
    let mut waiters = Box::pin(futures::future::join_all(names.iter().map(async |name| {
        let account = pool.account(&format!("projects/{name}"));
        account.set_push(name.contains("push"));

        let _permit = account.acquire(16 * MIB).await;
        order.lock().push(&name[name.len() - 1..]);
        tokio::time::sleep(SHORT_HOLD).await;
    })));
    assert!((&mut waiters).now_or_never().is_none());

    drop(first);
    waiters.await;
    order.into_inner().concat()
}

#[tokio::test(start_paused = true)]
async fn waiters_are_served_in_turn_by_project_and_owner() {
    let names = ["a/topics/x", "a/topics/x", "a/topics/y", "a/topics/y", "b/topics/z", "b/topics/z"];
    assert_eq!(order_of_turns(&names).await, "xzyzxy");
}

#[tokio::test(start_paused = true)]
async fn the_pushes_of_a_project_alternate_with_its_pulls() {
    let names = ["a/push/1", "a/push/2", "a/push/3", "a/push/4", "a/push/5", "a/pull/x", "a/pull/x", "a/pull/y"];
    assert_eq!(order_of_turns(&names).await, "1x2y3x45");
}

#[tokio::test(start_paused = true)]
async fn a_slow_transfer_gives_way_and_its_next_attempt_finishes() {
    let pool = &bytes(64 * MIB);
    let _long = fill_long_tier(pool);
    let [first, second] = ["first", "second"].map(|name| pool.account(name).for_peer());
    let start = |permit| Transfer::new(Chunks::copy_of(&vec![0; 8 * MIB]), Some(permit), ());
    let mut moved = start(first.acquire(8 * MIB).await);
    tokio::time::sleep(RECHECK_INTERVAL / 2).await;
    let mut revoked = start(second.acquire(8 * MIB).await);

    drop(pool.account("waiter").acquire(30 * MIB).await);
    assert_eq!(revoked.revoked().await, Revoked::ForWaiter);
    assert!(moved.next_chunk().is_ok() && revoked.next_chunk().is_err());

    drop(moved);
    let mut retried = start(second.acquire(8 * MIB).await);
    while retried.next_chunk().unwrap().is_some() {
        tokio::time::sleep(SHORT_HOLD).await;
        assert!(take(pool, "waiter", 30 * MIB).is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_is_not_abandoned_if_another_ends_in_time() {
    let pool = &bytes(64 * MIB);
    let _long = fill_long_tier(pool);
    let _slow = pool.account("slow").in_tier(Tier::Slow).acquire(7 * MIB).await;
    let quick = pool.account("quick").acquire(2 * MIB).await;
    let mut transfer = pool.account("transfer").for_peer().acquire(MIB).await;
    let [first, second] = ["first", "second"].map(|name| pool.account(name));

    let mut waiter = Box::pin(first.acquire(2 * MIB));
    assert!(timeout(SHORT_HOLD / 2, &mut waiter).await.is_err());
    assert!(transfer.give_way(false));
    drop(quick);
    let _granted = waiter.await;

    // The next turn has its own time.
    let mut waiter = Box::pin(second.acquire(2 * MIB));
    for is_kept in [true, false] {
        assert!(timeout(SHORT_HOLD * 3 / 4, &mut waiter).await.is_err());
        assert_eq!(transfer.give_way(false), is_kept);
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_that_has_stopped_costs_a_waiter_no_turn() {
    let pool = &bytes(64 * MIB);
    let _long = fill_long_tier(pool);
    let _slow = pool.account("slow").in_tier(Tier::Slow).acquire(7 * MIB).await;
    let _quick = pool.account("quick").acquire(2 * MIB).await;
    let mut transfer = pool.account("transfer").for_peer().acquire(MIB).await;
    assert!(transfer.give_way(true));

    let waiter = pool.account("waiter");
    let mut waiting = Box::pin(waiter.acquire(2 * MIB));
    assert!((&mut waiting).now_or_never().is_none());
    assert!(transfer.give_way(false) && !transfer.give_way(true));
}

#[tokio::test(start_paused = true)]
async fn a_transfer_that_has_stopped_returns_its_loan_to_the_short_tier() {
    let pool = &bytes(64 * MIB);
    let mut loans = fill_long_tier(pool);
    tokio::time::sleep(2 * DENIAL_PERIOD).await;

    let _slow = pool.account("slow").in_tier(Tier::Slow).acquire(7 * MIB).await;
    let _quick = pool.account("quick").acquire(3 * MIB).await;
    assert!(loans[0].give_way(true));

    let waiter = pool.account("waiter");
    let mut waiting = Box::pin(waiter.acquire(2 * MIB));
    assert!((&mut waiting).now_or_never().is_none());
    assert!(loans[1].give_way(false) && !loans[1].give_way(true));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_lent_while_anyone_waits_in_the_short_tier() {
    let pool = &bytes(64 * MIB);
    let borrower = pool.account("borrower");
    let _quick = pool.account("quick").acquire(30 * MIB).await;
    assert!(pool.lock().lendable(&borrower.owner) > 0);

    let waiter = pool.account("waiter");
    let mut waiting = Box::pin(waiter.acquire(31 * MIB));
    assert!((&mut waiting).now_or_never().is_none());
    assert_eq!(pool.lock().lendable(&borrower.owner), 0);
}

#[tokio::test(start_paused = true)]
async fn a_transfer_that_stops_marks_its_owner_only_in_a_contended_pool() {
    let pool = &bytes(64 * MIB);
    let account = pool.account("stopped").for_peer();
    let _transfer = Transfer::new(Chunks::copy_of(&vec![0; 8 * MIB]), Some(account.acquire(8 * MIB).await), ());
    tokio::time::sleep(2 * SHORT_HOLD).await;
    assert!(!account.is_slow());

    let _held = fill(pool, subscriptions("other", 1), MIB);
    tokio::time::sleep(SHORT_HOLD).await;
    assert!(account.is_slow());
}

#[tokio::test(start_paused = true)]
async fn a_transfer_on_borrowed_memory_keeps_its_place_in_the_slow_tier() {
    let pool = &bytes(64 * MIB);
    let [first, borrower, later] = ["first", "borrower", "later"].map(|name| pool.account(name).for_peer());
    [&first, &borrower, &later].iter().for_each(|account| account.owner.mark_slow());
    let occupant = first.acquire(6 * MIB).await;
    let mut borrowed = borrower.acquire(6 * MIB).now_or_never().expect("it waits although memory is free");

    for _ in 0..30 {
        assert!(borrowed.give_way(false));
        tokio::time::sleep(RECHECK_INTERVAL).await;
    }
    assert_eq!(pool.usage(1).waiters, []);

    drop(occupant);
    assert_eq!(later.acquire(6 * MIB).await.account.tier, Tier::Long);
    assert!(borrowed.give_way(false));
    assert_eq!(borrowed.account.tier, Tier::Slow);
}

#[tokio::test(start_paused = true)]
async fn hundreds_of_hung_endpoints_leave_room_for_a_push_and_an_export_of_any_size() {
    for (count, size) in [(300, 32 << 10), (60, 288 << 10)] {
        let pool = &bytes(154 * MIB);
        let hold = |name: &str, tier, size| {
            let mut permit = pool.account(name).in_tier(tier).permit();
            permit.try_resize(size).then_some(permit)
        };

        let names: Vec<_> = (0..count).map(|number| format!("projects/p{number}/subscriptions/hung")).collect();
        let _held: Vec<_> = names.iter().flat_map(|name| std::iter::from_fn(|| hold(name, Tier::Response, size))).collect();
        assert!(hold("projects/p0/subscriptions/healthy", Tier::Response, size).is_some(), "beside {count}");
        assert!(hold("projects/p0/subscriptions/export", Tier::Long, 40 * MIB).is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_endpoint_that_keeps_responding_gets_many_requests_beside_hung_ones() {
    let pool = &bytes(43 * MIB);
    let requests = |name: &str| push_requests(pool, name);
    let _hung: Vec<_> = subscriptions("a", 6).chain(subscriptions("b", 6)).map(|name| requests(&name)).collect();

    let ack_deadline = Duration::from_secs(60);
    let mut windows = Vec::new();
    for _ in 0..8 {
        let slow = requests("projects/c/subscriptions/slow");
        windows.push(slow.len());
        tokio::time::advance(ack_deadline / 2).await;
        slow.iter().for_each(|permit| permit.note_response(ack_deadline));
    }
    assert!(windows[0] == 1 && windows[7] >= 32, "{windows:?}");

    tokio::time::advance(2 * ack_deadline).await;
    for _ in 0..8 {
        let timed_out = requests("projects/c/subscriptions/slow");
        assert_eq!(timed_out.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_gets_a_few_requests_beside_hung_ones_of_its_project_earns_more() {
    let pool = &bytes(43 * MIB);
    let _hung: Vec<_> = subscriptions("a", 3).map(|name| push_requests(pool, &name)).collect();

    let mut windows = Vec::new();
    for _ in 0..5 {
        let healthy = push_requests(pool, "projects/a/subscriptions/healthy");
        windows.push(healthy.len());
        tokio::time::advance(Duration::from_millis(500)).await;
        healthy.iter().for_each(|permit| permit.note_response(Duration::from_secs(10)));
    }
    assert!((2..16).contains(&windows[0]) && windows[4] >= 32, "{windows:?}");
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_with_many_requests_takes_nothing_from_the_slice_when_it_hangs() {
    let pool = &bytes(43 * MIB);
    let _hung: Vec<_> = subscriptions("a", 2).map(|name| push_requests(pool, &name)).collect();
    let name = "projects/a/subscriptions/busy";

    let busy = push_requests(pool, name);
    let window = busy.len();
    assert!((16..40).contains(&window), "{window}");

    for _ in 0..2 {
        busy.iter().for_each(|permit| permit.note_response(Duration::from_secs(600)));
    }
    drop(busy);
    assert_eq!(push_requests(pool, name).len(), window);
}

#[tokio::test(start_paused = true)]
async fn open_files_give_way_to_pushes() {
    let pool = &bytes(64 * MIB);
    let _held = fill_long_tier(pool);
    let file = pool.account("projects/p0/subscriptions/s").in_tier(Tier::Long);
    let mut large = file.permit();
    large.resize(MIB);

    let push = pool.account("projects/other/subscriptions/s").in_tier(Tier::Response);
    tokio::select! {
        biased;
        _ = push.acquire(4 * MIB) => panic!("the tiers exceed their common size"),
        reclaimed = timeout(SHORT_HOLD, file.reclaimed()) => reclaimed.unwrap(),
    }
}

proptest! {
    #[test]
    fn the_books_balance(steps in prop::collection::vec((0..3u8, 0..6usize, 0..16usize, 0..400usize), 0..200)) {
        let pool = &bytes(1000);
        let account = |n: usize| pool.account(&format!("projects/p{}/topics/t{}", n % 2, n % 8));
        let mut permits: Vec<_> = (0..16).map(|n| account(n).in_tier([Tier::Short, Tier::Long, Tier::Response, Tier::Slow][n % 7 % 4]).permit()).collect();
        for (operation, scale, index, size) in steps {
            let size = size >> scale;
            match operation {
                0 => _ = permits[index].try_resize(size),
                1 => drop(permits[index].split(size)),
                _ => {
                    let part = permits[index].split(size);
                    permits[index ^ 8].merge(part);
                }
            }
            let used = permits.iter().map(Permit::size).sum::<usize>();
            prop_assert!(used == pool.usage(0).used);
        }
        drop(permits);
        prop_assert_eq!(pool.usage(0).used, 0);
        prop_assert!(pool.lock().is_empty());
    }
}
