use futures::FutureExt;
use proptest::prelude::*;

use super::*;

const MIB: usize = 1 << 20;

fn bytes(capacity: usize) -> &'static Pool {
    Box::leak(Box::new(Pool::of_bytes("test", capacity)))
}

fn take(pool: &'static Pool, name: &str, size: usize) -> Option<Permit> {
    let mut permit = pool.account(name).permit();
    permit.try_resize(size).then_some(permit)
}

/// Lets each name take permits of this size until it gets no more.
fn fill(pool: &'static Pool, names: impl Iterator<Item = String>, size: usize) -> Vec<Permit> {
    names.flat_map(|name| std::iter::from_fn(move || take(pool, &name, size))).collect()
}

fn subscriptions(project: &str, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |n| format!("projects/{project}/subscriptions/s{n}"))
}

#[test]
fn one_resource_gets_at_most_half_of_a_pool_and_one_project_two_thirds() {
    for (count, expected) in [(1, 420..=500), (1000, 580..=667)] {
        let pool = bytes(1000 * MIB);
        let held = fill(pool, subscriptions("bad", count), 10 * MIB).len() * 10;
        assert!(expected.contains(&held), "{count}: {held}");
        assert!(take(pool, "projects/good/topics/t", 200 * MIB).is_some());
    }
}

#[test]
fn a_resource_that_holds_little_finds_room_beside_any_number_of_large_holders() {
    let pool = bytes(128 * MIB);
    let projects: Vec<_> = (0..100).map(|n| format!("p{n}")).collect();
    let _held = fill(pool, projects.iter().flat_map(|project| subscriptions(project, 20)), 2 * MIB);
    assert!(take(pool, "projects/new/subscriptions/large", 2 * MIB).is_none());
    assert!(take(pool, "projects/p0/subscriptions/small", MIB).is_some());
}

#[test]
fn a_permit_larger_than_the_pool_is_granted_to_one_holder_at_a_time() {
    let pool = bytes(16 * MIB);
    let mut growing = take(pool, "projects/a/topics/t", MIB).unwrap();
    assert!((2..=40).all(|size| growing.try_resize(size * MIB)));
    assert!(take(pool, "projects/b/topics/t", 40 * MIB).is_none());
    drop(growing);
    assert!(take(pool, "projects/b/topics/t", 40 * MIB).is_some());
}

#[tokio::test(start_paused = true)]
async fn slow_holders_leave_a_quarter_of_the_pool_until_they_have_been_fast_for_a_while() {
    let pool = bytes(100 * MIB);
    let names = || (0..100).map(|n| format!("projects/p{n}/subscriptions/s"));
    let slow: Vec<_> = names().map(|name| take(pool, &name, 1)).collect();
    tokio::time::advance(pool.slow_after * 2).await;
    drop(slow);
    assert_eq!(fill(pool, names(), 5 * MIB).len(), 15);
    tokio::time::advance(SLOW_PERIOD).await;
    assert_eq!(fill(pool, names(), 5 * MIB).len(), 18);
}

#[tokio::test(start_paused = true)]
async fn waiters_are_served_in_turn_by_project_and_then_by_resource() {
    let pool = Box::leak(Box::new(Pool::of_slots("test", 1)));
    let first = pool.account("projects/a/topics/x").acquire(1).await;
    let names = ["a/topics/x", "a/topics/x", "a/topics/y", "a/topics/y", "b/topics/z", "b/topics/z"];
    let order = Mutex::new(Vec::new());
    let mut waiters = Box::pin(futures::future::join_all(names.map(async |name| {
        let _permit = pool.account(&format!("projects/{name}")).acquire(1).await;
        order.lock().push(&name[name.len() - 1..]);
    })));
    assert!((&mut waiters).now_or_never().is_none());
    let usage = pool.usage(1);
    assert_eq!(
        (usage.holders, usage.waiters),
        (vec![("projects/a/topics/x".into(), 1)], vec![("projects/a/topics/x".into(), 2)])
    );
    drop(first);
    waiters.await;
    assert_eq!(order.lock().concat(), "zyzxyx");
}

#[test]
fn the_last_slot_is_kept_for_a_resource_that_is_neither_busy_nor_slow() {
    let pool = Box::leak(Box::new(Pool::of_slots("test", 3)));
    let busy = fill(pool, subscriptions("p", 1), 1);
    pool.account("projects/p/topics/slow").mark_slow();
    assert_eq!(busy.len(), 2);
    assert!(take(pool, "projects/p/topics/slow", 1).is_none());
    assert!(take(pool, "projects/p/topics/other", 1).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_large_request_is_not_starved_by_a_steady_flow_of_small_ones() {
    let pool = bytes(128 * MIB);
    let mut busy = std::collections::VecDeque::from(fill(pool, subscriptions("p", 4), MIB));
    let account = pool.account("projects/p/subscriptions/large");
    let mut large = Box::pin(account.acquire(30 * MIB));
    let mut replaced = 0;
    while (&mut large).now_or_never().is_none() {
        tokio::time::advance(LINGERING * 2).await;
        busy.pop_front();
        busy.extend(fill(pool, subscriptions("p", 4), MIB));
        replaced += 1;
        assert!(replaced < 500, "starved");
    }
    assert!(replaced > 1);
}

#[tokio::test]
async fn a_cancelled_wait_keeps_nothing() {
    let pool = bytes(16 * MIB);
    let (held, account) = (take(pool, "projects/a/topics/t", 12 * MIB), pool.account("projects/b/topics/t"));
    assert!(account.acquire(8 * MIB).now_or_never().is_none());
    assert!(pool.state.lock().waiters.is_empty());
    let mut granted = Box::pin(account.acquire(8 * MIB));
    assert!((&mut granted).now_or_never().is_none());
    drop(held);
    assert_eq!(pool.usage(0).used, 8 * MIB);
    drop(granted);
    assert_eq!(pool.usage(0).used, 0);
}

#[test]
fn unused_accounts_are_removed() {
    let pool = bytes(MIB);
    let held = take(pool, "projects/kept/topics/t", 1);
    (0..10 * MIN_PURGE_SIZE).for_each(|n| drop(pool.account(&format!("projects/p{n}/topics/t"))));
    assert_eq!(pool.usage(1).holders.len(), usize::from(held.is_some()));
    let state = pool.state.lock();
    assert!(state.accounts.len() <= MIN_PURGE_SIZE && state.projects.len() <= MIN_PURGE_SIZE);
}

#[tokio::test(start_paused = true)]
async fn the_idle_deadline_follows_progress_and_is_shorter_under_contention() {
    let pool = bytes(16 * MIB);
    let (idle, start) = (Idle::new(pool), Instant::now());
    let moving = async {
        for _ in 0..10 {
            tokio::time::sleep(IDLE_TIMEOUT / 2).await;
            idle.moved();
        }
    };
    tokio::join!(idle.clone().expired(), moving);
    assert_eq!(start.elapsed(), IDLE_TIMEOUT * 6);
    let (_held, start) = (fill(pool, subscriptions("p", 1), MIB), Instant::now());
    Idle::new(pool).expired().await;
    assert_eq!((start.elapsed(), pool.usage(0).revoked), (CONTENDED_IDLE_TIMEOUT, 2));
}

proptest! {
    #[test]
    fn the_books_balance(steps in prop::collection::vec((0..3u8, 0..6usize, 0..16usize, 0..400usize), 0..200)) {
        let pool = bytes(1000);
        let mut permits: Vec<_> = (0..16).map(|n| pool.account(&format!("projects/p{}/topics/t{}", n % 2, n % 8)).permit()).collect();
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
            prop_assert!(used == pool.usage(0).used && used <= 1000);
        }
        drop(permits);
        let state = pool.state.lock();
        prop_assert!(state.projects.values().all(|project| project.held.load(Relaxed) + project.held_by_small.load(Relaxed) == 0));
    }
}

#[tokio::test(start_paused = true)]
async fn in_an_untimed_pool_only_repeated_reports_make_a_resource_slow() {
    let pool = Box::leak(Box::new(Pool::of_slots("test", 2).untimed()));
    let (account, _busy) = (pool.account("projects/p/topics/t"), take(pool, "projects/p/topics/other", 1));
    let last = account.acquire(1).await;
    tokio::time::advance(SLOW_PERIOD).await;
    drop(last);
    account.report_slow();
    tokio::time::advance(SLOW_PERIOD).await;
    account.report_slow();
    assert!(account.acquire_for(1, true).now_or_never().is_none());
    assert!(account.acquire(1).now_or_never().is_some());
    account.report_slow();
    assert!(account.acquire(1).now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn quick_work_does_not_starve_slow_work_and_yields_only_one_slot() {
    let pool = Box::leak(Box::new(Pool::of_slots("test", 2).untimed()));
    let accounts = ["a", "b", "c", "d", "e"].map(|name| pool.account(&format!("projects/p/topics/{name}")));
    let busy = [accounts[0].acquire(1).await, accounts[1].acquire(1).await];
    let [mut quick, mut slow, mut slower] =
        [(2, false), (3, true), (4, true)].map(|(index, is_slow)| Box::pin(accounts[index].acquire_for(1, is_slow)));
    assert!([&mut quick, &mut slow, &mut slower].into_iter().all(|waiter| waiter.now_or_never().is_none()));
    tokio::time::advance(OVERDUE).await;
    let [first, second] = busy;
    drop(first);
    let _running = slow.now_or_never().expect("the overdue waiter goes first");
    drop(second);
    let _quick = quick.now_or_never().expect("the other slot stays with quick work");
    assert!(slower.now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_used_a_slot_for_long_waits_behind_one_that_was_served_later() {
    for other in ["projects/b/topics/long", "projects/a/topics/long"] {
        let pool = Box::leak(Box::new(Pool::of_slots("test", 1).untimed()));
        let [short, long] = ["projects/a/topics/short", other].map(|name| pool.account(name));
        let permit = long.acquire(1).await;
        tokio::time::advance(Duration::from_millis(50)).await;
        drop(permit);
        let permit = short.acquire(1).await;
        let [mut long, mut short] = [&long, &short].map(|account| Box::pin(account.acquire(1)));
        assert!([&mut long, &mut short].into_iter().all(|waiter| waiter.now_or_never().is_none()));
        drop(permit);
        assert!(short.now_or_never().is_some(), "{other}");
        assert!(long.now_or_never().is_some());
    }
}
