//! The counts as a table.

use super::{bounds, trial::Counts, workload::Workload};

const HEADINGS: [&str; 6] = ["runs/message", "dead letters", "calls/message", "of allowed", "idle calls/s", "broken bounds"];

/// With a baseline, a cell reads `count (baseline's count)`.
pub fn render(table: &[Workload], counts: &[Counts], baseline: &[Counts]) -> String {
    let mut lines = vec![line(HEADINGS.map(str::to_owned), "workload")];
    for (row, workload) in table.iter().enumerate() {
        let mut cells = cells(workload, &counts[row]);
        if let Some(baseline) = baseline.get(row) {
            for (cell, other) in cells.iter_mut().zip(self::cells(workload, baseline)) {
                *cell = format!("{cell} ({other})");
            }
        }

        let fault = workload.known_fault.map_or(String::new(), |fault| format!(" [known fault: {}]", fault.name));
        lines.push(line(cells, &format!("{workload}{fault}")));
    }

    if !baseline.is_empty() {
        lines.push("The counts in parentheses are those of the last release.".to_owned());
    }
    lines.join("\n")
}

fn cells(workload: &Workload, counts: &Counts) -> [String; 6] {
    let per_message = |count: usize| format!("{:.2}", count as f64 / (workload.messages * workload.subscriptions) as f64);
    let calls = bounds::calls::while_working(workload, &counts.usage);
    let idle = counts.idle_usage.map(|usage| format!("{:.0}", usage.calls as f64 / usage.elapsed.as_secs_f64()));
    let mut broken: Vec<_> = bounds::broken(workload, counts).iter().map(|check| format!("{:?}", check.bound)).collect();
    broken.dedup();

    [
        per_message(counts.ledgers.iter().flatten().map(|entry| entry.runs).sum()),
        counts.dead_letters.len().to_string(),
        per_message(counts.usage.calls),
        format!("{}%", 100 * calls.count / calls.most),
        idle.unwrap_or_else(|| "-".to_owned()),
        if broken.is_empty() { "-".to_owned() } else { broken.join(",") },
    ]
}

fn line([runs, dead_letters, calls, share, idle, broken]: [String; 6], workload: &str) -> String {
    format!("{runs:>13}  {dead_letters:>12}  {calls:>13}  {share:>10}  {idle:>12}  {broken:<20}  {workload}")
}
