//! The Lua function library. Its names contain a hash of its text, so builds with different Lua never replace each other's.

use std::sync::LazyLock;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use redis::Cmd;

macro_rules! modules {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("lua/", $name, ".lua")))),*]
    };
}

/// The name and text of each Lua module.
pub const MODULES: &[(&str, &str)] = modules![
    "ack_order",
    "append",
    "arguments",
    "batch",
    "bulk",
    "cleanups",
    "clients",
    "common",
    "compact",
    "dead_letters",
    "deduplication",
    "defer",
    "diagnose",
    "early_acks",
    "expiry",
    "handoff",
    "ids",
    "in_order",
    "keys",
    "lease",
    "lines",
    "listing",
    "manage",
    "masks",
    "new_index",
    "notify",
    "ordering",
    "outages",
    "payloads",
    "peek",
    "permits",
    "pick",
    "pins",
    "plan",
    "preempt",
    "publish",
    "put",
    "queue",
    "records",
    "removal",
    "scans",
    "seek",
    "sets",
    "settle",
    "shares",
    "snapshot",
    "statistics",
    "streams",
    "sweep",
    "time",
    "topic",
    "unfinished",
    "unread",
    "unsorted",
    "updates",
    "verify",
];

/// Each module has these as locals, because Redis resolves a global through a metatable.
const GLOBALS: &str = "redis, struct, string, ipairs, pairs, next, tonumber, unpack";

/// Redis has no `require`, so each module becomes a function that `lua/library.lua` runs.
fn source() -> String {
    let mut source = String::from("local modules = {}\n");
    for (name, text) in MODULES {
        source += &format!("modules.{name} = function(require) local {GLOBALS} = {GLOBALS}\n{text}end\n");
    }
    source += include_str!("lua/library.lua");

    #[cfg(test)]
    let source = super::tests::numbers::instrument(&source);
    source
}

/// The library of release 0.1.0, which has no hash in its name.
const UNHASHED: &str = "landline1";
const HASH_DIGITS: usize = 16;

/// Identifies this build's Lua.
pub static HASH: LazyLock<String> = LazyLock::new(|| sha1(&text(""))[..HASH_DIGITS].to_owned());

/// Redis identifies scripts by SHA-1.
pub fn sha1(text: &str) -> String {
    hex::encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, text.as_bytes()))
}

/// The name of this build's library.
pub fn name() -> String {
    format!("landline_{}", *HASH)
}

/// Whether some build of Landline loaded the library of this name.
pub fn is_ours(name: &str) -> bool {
    let is_hash = |hash: &str| hash.len() == HASH_DIGITS && hash.bytes().all(|digit| digit.is_ascii_hexdigit());
    name == UNHASHED || name.strip_prefix("landline_").is_some_and(is_hash)
}

/// The library for `FUNCTION LOAD`.
pub fn text(hash: &str) -> String {
    format!(
        "#!lua name=landline_{hash}
        local function export(name, callback, flag)
            redis.register_function {{ function_name = name .. '_{hash}', callback = callback, flags = {{ flag }} }}
        end
        {}",
        source()
    )
}

/// The same code for `EVAL`, on a Redis that is too full to load a library. It takes a function's keys and arguments, then the
/// function's name, then `1` to run even a function that is not allowed on a full Redis, then the keys of the payloads that were
/// stored for the call, and their number. `landline repair` may have marked or removed those, because nothing refers to them yet.
pub fn script() -> String {
    format!(
        "#!lua flags=allow-oom
        for _ = 1, tonumber(table.remove(ARGV)) do
            local payload = table.remove(ARGV)
            if redis.call('EXISTS', payload) == 0 then return redis.error_reply('OOM maxmemory is reached') end
            redis.call('PERSIST', payload)
        end
        local call = {{ forced = table.remove(ARGV) == '1' }}
        call.name = table.remove(ARGV)
        local function export(name, callback, flag)
            if name .. '_{}' == call.name and (flag or call.forced) then call.run = callback end
        end
        {}
        if not call.run then return redis.error_reply('OOM maxmemory is reached') end
        return call.run(KEYS, ARGV)",
        *HASH,
        source()
    )
}

/// A call of one of the library's functions, named without its hash.
pub fn function_over(name: &str, keys: &[&str]) -> Cmd {
    // This fits a usual lease or publish, whose buffers would otherwise grow several times.
    let mut call = Cmd::with_capacity(24, 384);
    call.arg("FCALL").arg([name, HASH.as_str()].join("_")).arg(keys.len());
    for key in keys {
        call.arg(*key);
    }
    call
}

/// The start of a call that runs several others. The key only selects their hash slot.
pub fn batch(key: &str) -> Cmd {
    function_over("landline_batch", &[key])
}

/// A call that fails unless the server accepts writes and the user has every required ACL permission.
pub fn write_probe() -> Cmd {
    function_over("landline_writable", &[])
}
