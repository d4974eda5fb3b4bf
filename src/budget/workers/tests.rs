use futures::FutureExt;

use super::*;

fn take(pool: &Arc<WorkerPool>, name: &str) -> Option<Slot> {
    pool.account(name).acquire().now_or_never()
}

#[tokio::test(start_paused = true)]
async fn waiters_are_served_in_turn_by_project_and_then_by_resource() {
    let pool = &WorkerPool::timed("test", 1);
    let first = pool.account("projects/a/topics/x").acquire().await;
    let names = ["a/topics/x", "a/topics/x", "a/topics/y", "a/topics/y", "b/topics/z", "b/topics/z"];
    let order = Mutex::new(Vec::new());
    let mut waiters = Box::pin(futures::future::join_all(names.map(async |name| {
        let _slot = pool.account(&format!("projects/{name}")).acquire().await;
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

#[tokio::test]
async fn the_last_slot_is_kept_for_a_resource_that_is_neither_busy_nor_slow() {
    let pool = &WorkerPool::timed("test", 3);
    pool.account("projects/p/topics/slow").owner.mark_slow();
    let _running = take(pool, "projects/p/topics/slow");
    let busy = std::iter::from_fn(|| take(pool, "projects/p/topics/busy")).collect::<Vec<_>>();
    assert_eq!(busy.len(), 1);
    assert!(take(pool, "projects/p/topics/slow").is_none());
    assert!(take(pool, "projects/p/topics/other").is_some());
}

#[tokio::test(start_paused = true)]
async fn in_an_untimed_pool_only_repeated_reports_make_a_resource_slow() {
    let pool = &WorkerPool::untimed("test", 2);
    let (account, _busy) = (pool.account("projects/p/topics/t"), pool.account("projects/p/topics/other").acquire_for(true).await);
    let last = account.acquire().await;
    tokio::time::advance(SLOW_PERIOD).await;
    drop(last);
    account.report_slow();
    tokio::time::advance(SLOW_PERIOD).await;
    account.report_slow();
    assert!(account.acquire_for(true).now_or_never().is_none());
    assert!(account.acquire().now_or_never().is_some());
    account.report_slow();
    assert!(account.acquire().now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn quick_work_does_not_starve_slow_work_and_yields_only_one_slot() {
    let pool = &WorkerPool::untimed("test", 2);
    let accounts = ["a", "b", "c", "d", "e"].map(|name| pool.account(&format!("projects/p/topics/{name}")));
    let busy = [accounts[0].acquire().await, accounts[1].acquire().await];
    let [mut quick, mut slow, mut slower] =
        [(2, false), (3, true), (4, true)].map(|(index, is_slow)| Box::pin(accounts[index].acquire_for(is_slow)));
    assert!([&mut quick, &mut slow, &mut slower].into_iter().all(|waiter| waiter.now_or_never().is_none()));
    let [first, second] = busy;
    drop(first);
    let _running = slow.now_or_never().expect("a slow job goes first");
    drop(second);
    let _quick = quick.now_or_never().expect("the other slot stays with quick work");
    assert!(slower.now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_used_a_slot_for_long_waits_behind_one_that_was_served_later() {
    for other in ["projects/b/topics/long", "projects/a/topics/long"] {
        let pool = &WorkerPool::untimed("test", 1);
        let [short, long] = ["projects/a/topics/short", other].map(|name| pool.account(name));
        let slot = long.acquire().await;
        tokio::time::advance(Duration::from_millis(50)).await;
        drop(slot);
        let slot = short.acquire().await;
        let [mut long, mut short] = [&long, &short].map(|account| Box::pin(account.acquire()));
        assert!([&mut long, &mut short].into_iter().all(|waiter| waiter.now_or_never().is_none()));
        drop(slot);
        assert!(short.now_or_never().is_some(), "{other}");
        assert!(long.now_or_never().is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn a_quick_job_runs_between_two_slow_ones() {
    let pool = &WorkerPool::untimed("test", 1);
    let [slow, quick] = ["slow", "quick"].map(|name| pool.account(&format!("projects/p/topics/{name}")));
    let running = slow.acquire_for(true).await;
    let mut next_slow = Box::pin(slow.acquire_for(true));
    let mut next_quick = Box::pin(quick.acquire_for(false));
    assert!((&mut next_slow).now_or_never().is_none() && (&mut next_quick).now_or_never().is_none());
    drop(running);
    assert!(next_quick.now_or_never().is_some());
    assert!(next_slow.now_or_never().is_some());
    assert_eq!(pool.usage(0).used, 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_job_gets_its_turn_while_its_project_runs_quick_ones() {
    let pool = &WorkerPool::untimed("test", 3);
    let [quick, slow, rival] =
        ["a/topics/quick", "a/topics/slow", "b/topics/slow"].map(|name| pool.account(&format!("projects/{name}")));
    let running = rival.acquire_for(true).await;
    let _quick = quick.acquire().await;
    let mut waiters = [&rival, &slow].map(|account| Box::pin(account.acquire_for(true)));
    assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));

    drop(running);
    let [rival, slow] = waiters.each_mut().map(|waiter| waiter.now_or_never());
    assert!(slow.is_some() && rival.is_none());
}
