-- Leases new messages to a waiting stream inside the publish. queues/handoff.rs describes the protocol.

local on_queue = require('arguments').on_queue
local hex = require('common').hex
local key_for = require('keys')
local finish = require('notify').finish
local respond = require('notify').respond
local tell = require('notify').tell
local payloads = require('payloads')
local lease_entry = require('pick').lease_entry
local new_pick = require('pick').new_pick
local revoke = require('settle').revoke
local add_leases = require('shares').add_leases
local encode_share = require('shares').encode_share
local advance = require('time').advance

local concat = table.concat
local floor = math.floor
local max = math.max
local min = math.min
local sub = string.sub

local functions = {}

-- A standing request, in the field `h:NODE` of the queue's hash: its ID, the session, the queue's lease number when it was made,
-- the last chunk handed off, the messages and bytes left, ack deadline, in-flight limit, limit per ordering key, record version,
-- since when the queue has had outstanding messages, and the demand's `max_per_key` and `has_key_windows`. The identity of the
-- Redis process follows. Each library has its own, so it uses no request of another.
local STANDING = '<I8c8I8I8I4I8I8I8I8I8I8I8I1'
-- These limit what a node that has stopped responding can be given.
local MAX_MESSAGES, MAX_BYTES, MAX_BUSY_MS = 200, 262144, 1000
-- A request that has been unused for longer may be that of a vanished node, whose leases would last until their ack deadline.
local MAX_IDLE_MS = 10000
-- Larger chunks cost more in a notification than a lease call does.
local MAX_CHUNK_BYTES = 16000
-- A withdrawal lists the queue's outstanding chunks, so there must be few.
local MAX_UNACKED = 2000

local process
local function this_process()
    process = process or concat(redis.call('TIME'), '.')
    return process
end

-- The request that a call works on, one at a time. It has the fields of a demand that `new_pick` needs.
local standing = {}

local function read_standing(q, node)
    local field = 'h:' .. hex(node)
    local text = redis.call('HGET', q.key, field)
    if not text then return nil end

    local s = standing
    local windows, at
    s.id, s.session, s.base, s.last, s.max_messages, s.max_bytes, s.deadline_ms, s.max_inflight, s.per_key, s.version,
        s.busy_since, s.max_per_key, windows, at = struct.unpack(STANDING, text)
    s.field, s.has_key_windows, s.process = field, windows == 1, sub(text, at)
    return s
end

local function pack_standing(s)
    return struct.pack(STANDING, s.id, s.session, s.base, s.last, s.max_messages, s.max_bytes, s.deadline_ms, s.max_inflight,
        s.per_key, s.version, s.busy_since, s.max_per_key, s.has_key_windows and 1 or 0) .. this_process()
end

-- Stores what a pick has left of its demand.
local function register(q, demand, pick, id, version)
    redis.call('HSET', q.key, 'h:' .. hex(q.node), pack_standing({ id = id, session = pick.session, base = q.lease, last = 0,
        max_messages = min(demand.max_messages - pick.count, MAX_MESSAGES),
        max_bytes = min(floor(pick.max_bytes - pick.bytes), MAX_BYTES), deadline_ms = demand.deadline_ms,
        max_inflight = demand.max_inflight, per_key = pick.fair and pick.per_key or 0, version = version, busy_since = q.now,
        max_per_key = pick.max_per_key, has_key_windows = pick.has_key_windows }))
end

-- Ends the caller's standing request, unless it is newer than `id`, and releases what was handed off after the chunk `claimed`.
-- An older request has returned in a failover, or was never replaced. `claimed` may not apply to it, but `claimed_lease` does.
local function withdraw(q, id, claimed, claimed_lease)
    local s = read_standing(q, q.node)
    if not s or s.id > id then return end
    redis.call('HDEL', q.key, s.field)
    if s.last > claimed then revoke(q, s.session, s.id < id and max(s.base, claimed_lease) or s.base, claimed) end
end

local function has_listener(q, node)
    if q.is_colocated then return (redis.pcall('PUBSUB', 'SHARDNUMSUB', key_for.shard_channel(q.key, node))[2] or 0) > 0 end
    return (redis.pcall('PUBSUB', 'NUMSUB', key_for.node_channel(node))[2] or 0) > 0
end

local function is_covered(q, s, e)
    if q.out == 0 and q.now - s.busy_since <= MAX_IDLE_MS then s.busy_since = q.now end
    return s.process == this_process() and (s.version == 0 or s.version >= q.version) and q.now - s.busy_since <= MAX_BUSY_MS
        and e.n <= s.max_messages and e.bytes < s.max_bytes and q.out - q.acked_early + e.n <= s.max_inflight
end

-- Leases the entry that was just enqueued, if it is all that the queue has and only one node waits. Returns that node, its
-- standing request and the messages.
local function lease(q, e)
    if q.waiting ~= 1 or q.detached or q.cur + e.n ~= q.next_seq or q.skip > 0 then return end
    if e.bytes > MAX_CHUNK_BYTES or q.unacked > MAX_UNACKED then return end
    local node = redis.call('ZRANGE', key_for.waiting_nodes(q.key), '0', '0')[1]
    local s = node and read_standing(q, node)
    if not s or not is_covered(q, s, e) then return end
    if not has_listener(q, node) then return end
    local pick = new_pick(q, s)
    lease_entry(q, pick, e)
    q.cur = q.next_seq
    -- The response to a publish cannot name the owners of parked keys, so even the caller's node gets notifications.
    if pick.parked > 0 then q.node = '' end
    if pick.count == 0 then return end
    add_leases(q, pick)
    return node, s, pick
end

-- The share has one chunk, and at most one value with its payload. Lua copies and hashes every new string, so all parts are
-- joined in one expression.
local function notification(q, s, share)
    local lease_text, chunk, body = share[1], share[2], share[3]
    return struct.pack('<c1I2', 'L', #q.key) .. q.key
        .. struct.pack('<I8I8I8I8I8I4', s.id, s.last, q.now, q.due, q.operation + 1, #lease_text) .. lease_text
        .. struct.pack('<I4', #chunk) .. chunk
        .. (body and struct.pack('<I4', #body) or '') .. (body or '')
end

-- Writes back a queue that has just got the entry `e`, after handing that off if possible. Returns the queue's status. `source`
-- is the published chunk, which keeps its payload for the other queues of the call.
local function finish_publish(q, e, source)
    local node, s, pick = lease(q, e)
    if not node then return (finish(q, false)) end

    source.body = source.body or redis.call('GET', payloads.key(q, e))
    local message = notification(q, s, encode_share(q, pick, true, source.body))
    s.last = e.c
    s.max_messages = s.max_messages - pick.count
    s.max_bytes = s.max_bytes - e.bytes

    local status = finish(q, false, s.field, pack_standing(s))
    tell(node, message)
    return status
end

functions.landline_withdraw = on_queue({ 'standing:number', 'claimed_chunk:number', 'claimed_lease:number' }, function(q, request)
    advance(q)
    withdraw(q, request.standing, request.claimed_chunk, request.claimed_lease)
    return respond(q, false)
end)

return {
    finish_publish = finish_publish,
    functions = functions,
    register = register,
    withdraw = withdraw,
}
