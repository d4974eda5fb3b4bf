//! Reads the response to `INFO`.

pub fn field<'i>(info: &'i str, name: &str) -> Option<&'i str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

pub fn number(info: &str, name: &str) -> Option<u64> {
    field(info, name)?.parse().ok()
}
