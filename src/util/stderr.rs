//! Diagnostics of commands that must keep working after their terminal or pipe is closed.

use std::io::Write;

/// Prints a line on standard error. `eprintln!` would panic, which can end a cutover with delivery stopped on both sides.
pub(crate) fn note(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}
