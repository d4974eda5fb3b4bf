-- A queue's stored state: reading it, caching it during a call, and writing it back.

local COLOCATED_FORMAT = require('common').COLOCATED_FORMAT
local INFINITE = require('common').INFINITE
local WITH_SHARING = require('common').WITH_SHARING
local ZERO = require('common').ZERO
local bulk = require('common').bulk
local clock = require('common').clock
local push = require('common').push
local text_of = require('common').text_of
local unsupported = require('common').unsupported
local key_for = require('keys')
local put_mask = require('masks').put_mask
local payloads = require('payloads')
local SET = require('sets').SET
local set_of = require('sets').set_of
local size_of = require('sets').size_of
local split = require('sets').split
local values_of = require('sets').values_of
local without = require('sets').without

local concat = table.concat
local floor = math.floor
local max = math.max
local min = math.min
local sub = string.sub

-- The field `s` of a queue's hash. Times are in milliseconds. Nodes read some values by the offsets in redis/state.rs.
local QUEUE = '<'
    .. 'I8' -- next_seq: the sequence of the next message that is appended
    .. 'I8' -- cur: the cursor, which is the first entry that may have a message that was never delivered
    .. 'I4' -- skip: the messages of that entry that the cursor has passed
    .. 'I8' -- lease: the latest lease number
    .. 'I8' -- barrier: a seek or a detach has voided the tokens with lower lease numbers
    .. 'I8' -- acked_early: those of `out` that are early acks; a release without those resets it to 0
    .. 'I8' -- unacked: the messages in the backlog
    .. 'I8' -- bytes: their size
    .. 'I8' -- stored: the messages in the index, whether they are acknowledged or not
    .. 'I8' -- out: the leased messages, or DROPPING_LINES
    .. 'I8' -- total: the running total of appended bytes
    .. 'I8' -- operation: counts the writes of this state, so that a node notices lost ones
    .. 'I8' -- due: when `advance` next has work
    .. 'I8' -- announced_due: the waiting nodes are told of a due time only if it is earlier than this
    .. 'I4' -- waiting: the nodes that have waiting subscribers
    .. 'I1' -- redelivered: alternates, so that redelivered and new messages take turns at the odd place in a lease
    .. 'I8' -- gaps_before: from this sequence on, the index has no gap
    .. 'I8' -- masked: no later entry has messages that are marked as acknowledged by `put_mask`
    .. 'I8' -- pinned_before: earlier entries stay in the index, because a seek or a snapshot is reading them
    .. 'I8' -- retained_from: acknowledged messages in earlier entries are no longer retained
    .. 'I8' -- last: the time of the latest call, behind which the queue's time never falls
    .. 'I8' -- used: the time of the latest use, for the expiration of idle subscriptions
-- The field `c`.
local CONFIG = '<'
    .. 'I1I1' -- ordered, once: message ordering and exactly-once delivery
    .. 'I8I8' -- retry_min, retry_max: the bounds of the backoff
    .. 'I4' -- max_attempts: 0 without a dead-letter policy
    .. 'I8' -- retention: the retention period
    .. 'I1I1' -- retain, detached: whether acknowledged messages are retained, and whether the queue is detached
    .. 'I8' -- version: the record's version at its latest update, or 0; INFINITE once the queue is closed
-- A chunk, and an entry of the index. Each ends with the length of the ordering keys' hashes, which follow.
local CHUNK, ENTRY = '<c8I2I2I4I8I8I1I2', '<c8I2I4I8I8I1I8I2'
local UNPACK_CHUNK, UNPACK_ENTRY = CHUNK .. 'c0', ENTRY .. 'c0'
-- A chunk is followed by its leases.
local LEASE = '<I8c8I8I8I1' .. SET
-- What tells a node that messages have left a lease: its session, the chunk and its number.
local ENDED = '<c8I8I8' .. SET
local RETRY = '<I2I2c1I8I8I8'
local PLACE = '<I8I2'
-- How long a key's line is offered to the session that has its first messages. Many sessions are one pull, and leave what they
-- were offered; without it a session gets the line once it has settled what it has.
local OFFER_MS = 60000

-- The count of outstanding messages while lines.lua removes the lines. It stops every release from leasing from an old line.
local DROPPING_LINES = INFINITE

-- The session of the leases of early acks. It has the form of a node's session, so its leases get no grace after an outage.
local EARLY_ACKS = struct.pack('<I4I4', 0, 0xa5c00000)

local function write_config(q)
    redis.call('HSET', q.key, 'c', struct.pack(CONFIG, q.ordered and 1 or 0, q.once and 1 or 0, q.retry_min, q.retry_max,
        q.max_attempts, q.retention, q.retain and 1 or 0, q.detached and 1 or 0, q.version))
end

local function read_config(q, text)
    local ordered, once, retain, detached
    ordered, once, q.retry_min, q.retry_max, q.max_attempts, q.retention, retain, detached, q.version =
        struct.unpack(CONFIG, text)
    q.ordered, q.once, q.retain, q.detached = ordered == 1, once == 1, retain == 1, detached > 0
end

local function read_state(q, text)
    q.next_seq, q.cur, q.skip, q.lease, q.barrier, q.acked_early, q.unacked, q.bytes, q.stored, q.out, q.total, q.operation,
        q.due, q.announced_due, q.waiting, q.redelivered, q.gaps_before, q.masked, q.pinned_before, q.retained_from, q.last,
        q.used = struct.unpack(QUEUE, text)
    -- Format 1 can have a time there.
    if q.acked_early > q.out then q.acked_early = 0 end
end

-- The queue that a call works on, one at a time. Its table is used again and again: making one of this size would cost more than
-- the rest of opening a queue.
local current = {
    key = '', topic = '', header = '', name = false, is_colocated = false,
    -- From the call's header: the node, and the highest operation numbers that it has seen and has confirmed with the replicas.
    node = '', seen = 0, confirmed = 0,
    -- The queue's time, and how far that is ahead of the server's.
    now = 0, ahead = 0,
    -- For the response: the sessions to wake on this node, the leases that expired, and whether there are dead letters.
    wakes = 0, expired = 0, dead = false,
    -- The call may have made messages available.
    available = false,
    -- See CONFIG.
    ordered = false, once = false, retry_min = 0, retry_max = 0, max_attempts = 0, retention = 0, retain = false,
    detached = false, version = 0,
    -- See QUEUE.
    next_seq = 1, cur = 1, skip = 0, lease = 0, barrier = 0, acked_early = 0, unacked = 0, bytes = 0, stored = 0, out = 0,
    total = 0, operation = 0, due = INFINITE, announced_due = INFINITE, waiting = 0, redelivered = 0, gaps_before = 0, masked = 0,
    pinned_before = 0, retained_from = 0, last = 0, used = 0,
    -- The chunks that the call has read, and the ended leases that it reports to this node and to others.
    chunks = {}, ended = false, remote = false,
    has_details = false,
}

-- The details are what a call knows of single messages and ordering keys, and has yet to write or to report. Many calls need
-- none, so the first use of one makes them all.
local DETAILS = {
    retries = true, keys = true, same = true, owners = true, counts = true, redeliveries = true,
    to_front = true, to_back = true, to_free = true, to_owned = true, to_park = true,
    -- The ordering keys whose early acks may no longer wait for any message.
    unblocked = true,
}
setmetatable(current, {
    __index = function(q, wanted)
        if not DETAILS[wanted] then return nil end

        for name in pairs(DETAILS) do q[name] = {} end
        q.has_details = true
        return q[wanted]
    end,
})

local function forget_details(q)
    for name in pairs(DETAILS) do q[name] = nil end
    q.has_details = false
end

-- Changes one of the counters of deferred messages when the queue is written back.
local function count_deferred(q, field, change)
    if change ~= 0 then q.counts[field] = (q.counts[field] or 0) + change end
end

-- Makes room for a queue whose configuration and state are read next.
local function begin_queue(key, node, seen, confirmed)
    local q = current
    q.key, q.node, q.seen, q.confirmed, q.ahead = key, node, seen, confirmed, 0
    q.wakes, q.expired, q.dead, q.available = 0, 0, false, false
    q.ended, q.remote = false, false
    if next(q.chunks) then q.chunks = {} end
    if q.has_details then forget_details(q) end
    return q
end

-- A queue that is new.
local function fresh_queue(key, topic, node)
    local q = begin_queue(key, node, 0, 0)
    -- Its header tells of no outages.
    q.topic, q.header = topic, ZERO
    q.detached, q.retain, q.version = false, false, 0
    q.next_seq, q.cur, q.skip, q.barrier, q.acked_early, q.unacked, q.bytes, q.stored, q.out = 1, 1, 0, 0, 0, 0, 0, 0, 0
    q.total, q.operation, q.due, q.announced_due, q.waiting, q.redelivered = 0, 0, INFINITE, INFINITE, 0, 0
    q.gaps_before, q.masked, q.pinned_before, q.retained_from = 0, 0, 0, 0
    return q
end

local function pack_state(q)
    return struct.pack(QUEUE, q.next_seq, q.cur, q.skip, q.lease, q.barrier, q.acked_early, q.unacked, q.bytes, q.stored, q.out,
        q.total, q.operation, q.due, q.announced_due, q.waiting, q.redelivered, q.gaps_before, q.masked, q.pinned_before,
        q.retained_from, q.last, q.used)
end

-- Lease numbers do not fall behind the clock in microseconds. A Redis that returns from an earlier state therefore does not
-- repeat them, although it does repeat sequences. The parity is kept, because `lease_all` alternates by it.
local function advance_leases_to(q, ms)
    if q.lease < ms * 1000 then q.lease = ms * 1000 + q.lease % 2 end
end

-- A flag of an index entry: its lease numbers are later than its publish time. Entries from before revision 5 lack it.
local TIMED_LEASES = 2

-- Reads the queue named by `key`. Answers nil and an error when there is none or its form is not ours. `now` is the time
-- where the caller knows it.
local function open_at(key, header, now)
    local set_ms, node, seen, confirmed = struct.unpack('<i8c4I8I8', header)
    local stored = redis.call('HMGET', key, 'v', 'c', 's', 't')
    if stored[1] and not WITH_SHARING[stored[1]] then return nil, unsupported(key, stored[1]) end
    if not stored[3] then return nil, redis.error_reply('LLGONE no such queue') end
    local q = begin_queue(key, node, seen, confirmed)
    q.topic, q.header = stored[4], header
    q.is_colocated = WITH_SHARING[stored[1]] == WITH_SHARING[COLOCATED_FORMAT]
    read_config(q, stored[2])
    if q.version == INFINITE then return nil, redis.error_reply('LLGONE the queue is closed') end
    read_state(q, stored[3])
    now = now or clock(set_ms)
    -- The queue's time stands still after the server's clock was set back, but new messages get the server's time.
    if now < q.last then q.ahead = q.last - now else q.last = now end
    q.now = q.last
    advance_leases_to(q, q.now)
    return q
end

-- ---- chunks that were looked at

local function first_deadline(leases)
    local deadline = leases[1] and leases[1].deadline or INFINITE
    for at = 2, #leases do deadline = min(deadline, leases[at].deadline) end
    return deadline
end

-- A chunk is an entry of the index that the cursor has reached, with its leases. `name` is `c` as text, and `noted` is its score
-- in `:ls`. A lease keeps the `text` that it was read from, and whoever changes the lease removes that.
local function read_chunk(text, name, c)
    local payload, n, unacked, bytes, ms, id, flags, keys, at = struct.unpack(UNPACK_CHUNK, text)
    local leases
    while at <= #text do
        local number, session, began, deadline, redelivered, lo, hi, bm, after = struct.unpack(LEASE, text, at)
        leases = push(leases, { lease = number, session = session, at = began, deadline = deadline,
            redelivered = redelivered == 1, set = set_of(lo, hi, bm), text = sub(text, at, after - 1) })
        at = after
    end
    leases = leases or {}
    return { c = c, name = name, payload = payload, n = n, unacked = unacked, bytes = bytes, ms = ms, id = id, flags = flags,
        keys = keys, leases = leases, noted = first_deadline(leases) }
end

local function pack_lease(lease)
    return struct.pack(LEASE, lease.lease, lease.session, lease.at, lease.deadline, lease.redelivered and 1 or 0,
        values_of(lease.set))
end

local packed_leases = {}

local function pack_chunk(chunk)
    local leases = chunk.leases
    for at = 1, #leases do packed_leases[at] = leases[at].text or pack_lease(leases[at]) end

    -- The keys may be long, and `concat` would copy them with every part.
    return struct.pack(CHUNK, chunk.payload, chunk.n, chunk.unacked, chunk.bytes, chunk.ms, chunk.id, chunk.flags, #chunk.keys)
        .. chunk.keys .. concat(packed_leases, '', 1, #leases)
end

local function get_chunk(q, c)
    local chunk = q.chunks[c]
    if chunk == nil then
        local name = text_of(c)
        local text = redis.call('HGET', key_for.chunks(q.key), name)
        chunk = text and read_chunk(text, name, c)
        q.chunks[c] = chunk
    end
    return chunk or nil
end

-- Reads the fields of a hash that `numbers[from]` to `numbers[last]` name. Also returns their names.
local function get_numbered(key, numbers, from, last)
    local names = { text_of(numbers[from]) }
    for at = from + 1, last do names[at - from + 1] = text_of(numbers[at]) end
    return redis.call('HMGET', key, unpack(names)), names
end

local function load_chunks(q, list)
    local chunks, missing = q.chunks, nil
    for at = 1, #list do
        local c = list[at]
        if chunks[c] == nil then missing, chunks[c] = push(missing, c), false end
    end
    for from = 1, missing and #missing or 0, 1000 do
        local texts, names = get_numbered(key_for.chunks(q.key), missing, from, min(from + 999, #missing))
        for at = 1, #texts do
            local c = missing[from + at - 1]
            chunks[c] = texts[at] and read_chunk(texts[at], names[at], c)
        end
    end
end

-- Reads one entry of the index.
local function read_entry(row)
    local field, text = row[2][1], row[2][2]
    local payload, n, bytes, ms, id, flags, before, keys, after = struct.unpack(UNPACK_ENTRY, text)
    -- Loops over the index advance by an entry's count, so one of 0 would never let them end.
    if field ~= 'd' or n == 0 or after ~= #text + 1 then error('invalid index entry') end

    -- The ID is the sequence and '-0'.
    local name = sub(row[1], 1, -3)
    return { c = name + 0, name = name, payload = payload, n = n, bytes = bytes, ms = ms, id = id, flags = flags, before = before,
        keys = keys }
end

-- The first entry published at `ms` or later, or nil.
local function find_entry(q, ms)
    local lo, hi = 1, q.next_seq
    while lo < hi do
        local middle = floor((lo + hi) / 2)
        local rows = redis.call('XRANGE', key_for.index(q.key), text_of(middle), '+', 'COUNT', '1')
        if not rows[1] then
            hi = middle
        else
            local e = read_entry(rows[1])
            if e.ms >= ms then hi = middle else lo = e.c + 1 end
        end
    end
    local rows = redis.call('XRANGE', key_for.index(q.key), text_of(lo), '+', 'COUNT', '1')
    return rows[1] and read_entry(rows[1])
end

local function write_entry(q, e)
    redis.call('XADD', key_for.index(q.key), e.name .. '-0', 'd',
        struct.pack(ENTRY, e.payload, e.n, e.bytes, e.ms, e.id, e.flags, e.before, #e.keys) .. e.keys)
end

-- Makes an entry the chunk of its messages, none of which is acknowledged or leased.
local function as_chunk(e)
    e.unacked, e.leases, e.noted = e.n, {}, INFINITE
    return e
end

-- The ordering key hash of a message, nil without one.
local function key_of(q, chunk, index)
    if not q.ordered or chunk.keys == '' then return nil end
    local key = #chunk.keys == 8 and chunk.keys or sub(chunk.keys, index * 8 + 1, index * 8 + 8)
    if key == ZERO then return nil end
    return key
end

-- `count` messages of the chunk are gone for good. Its bytes count as backlog by its share of unacknowledged messages.
local function drop(q, chunk, count)
    local bytes, n, left = chunk.bytes, chunk.n, chunk.unacked - count
    q.bytes = q.bytes - floor(bytes * chunk.unacked / n) + floor(bytes * left / n)
    q.unacked = q.unacked - count
    chunk.unacked, chunk.dirty = left, true
end

-- ---- messages that were delivered before

-- In place of the lease that was nacked last: the message is acknowledged, but holds its ordering key until its lease has ended.
local ACKED_LATE = INFINITE

local function read_retry(text)
    local failures, counted, place, aux, chunk, nacked = struct.unpack(RETRY, text)
    return { failures = failures, counted = counted, place = place, aux = aux, chunk = chunk, nacked = nacked }
end

local ROUND = 100000000

-- The name under which releases up to 0.4.0 stored a multiple of ROUND on Redis 7.2.4, such as 1.2e+9.
local function exponent_name(seq)
    return (string.gsub(string.format('%.15e', seq), '%.?0*e%+0?', 'e+'))
end

local function get_stored_retries(q, seqs, from, last)
    local texts = get_numbered(key_for.retries(q.key), seqs, from, last)
    for at = 1, #texts do
        local seq = seqs[from + at - 1]
        if seq % ROUND == 0 and not texts[at] then texts[at] = redis.call('HGET', key_for.retries(q.key), exponent_name(seq)) end
    end
    return texts
end

local function get_retry(q, seq)
    local retry = q.retries[seq]
    if retry == nil then
        local text = get_stored_retries(q, { seq }, 1, 1)[1]
        retry = text and read_retry(text)
        q.retries[seq] = retry
    end
    return retry or nil
end

-- Reads what is known of several messages in one go.
local function load_retries(q, list)
    local retries, missing, count = q.retries, {}, 0
    for at = 1, #list do
        if retries[list[at]] == nil then
            count = count + 1
            missing[count] = list[at]
        end
    end
    -- Mostly there is nothing to read.
    if count > 1 and redis.call('EXISTS', key_for.retries(q.key)) == 0 then
        for at = 1, count do retries[missing[at]] = false end
        return
    end
    for from = 1, count, 1000 do
        local texts = get_stored_retries(q, missing, from, min(from + 999, count))
        for at = 1, #texts do retries[missing[from + at - 1]] = texts[at] and read_retry(texts[at]) end
    end
end

-- The same for a list of packed places. Returns their chunks and their sequences.
local function load_places(q, places)
    local chunks, sequences = {}, {}
    for at = 1, #places do
        local c, index = struct.unpack(PLACE, places[at])
        chunks[at], sequences[at] = c, c + index
    end
    load_retries(q, sequences)
    return chunks, sequences
end

local function need_retry(q, c, index)
    local retry = q.retries[c + index] or get_retry(q, c + index)
    if not retry then
        retry = { failures = 0, counted = 0, place = 'L', aux = 0, chunk = c, nacked = 0 }
        q.retries[c + index] = retry
    end
    retry.dirty, retry.gone = true, nil
    return retry
end

local function forget_retry(q, seq)
    q.retries[seq] = { gone = true, dirty = true }
end

local function live_retry(q, seq)
    local retry = q.retries[seq] or get_retry(q, seq)
    if retry and retry.gone then return nil end
    return retry
end

local function by(q, at)
    if at < q.due then q.due = at end
end

-- Tells the node of a lease's session that the messages no longer count against its flow control.
local function report_ended(q, c, lease, set)
    local note = struct.pack(ENDED, lease.session, c, lease.lease, values_of(set))
    local node = sub(lease.session, 1, 4)
    if node == q.node then
        q.ended = push(q.ended, note)
    else
        q.remote = q.remote or {}
        q.remote[node] = push(q.remote[node], note)
    end
end

-- Counts a set out of its lease: whoever holds it is told, and whoever waits for room.
local function end_lease(q, c, lease, set)
    q.out = q.out - size_of(set)
    q.available = true
    if lease.redelivered and q.ordered then q.redeliveries[#q.redeliveries + 1] = { c = c, set = set } end
    if lease.session == EARLY_ACKS then
        q.acked_early = max(q.acked_early - size_of(set), 0)
    else
        report_ended(q, c, lease, set)
    end
end

-- Takes a set of messages out of the chunk's leases of this number, or of any without one. Returns the parts that were leased,
-- each as a lease, and the rest of the set. Early acks stay, unless `with_early_acks` is set.
local function take(chunk, number, set, with_early_acks)
    local leases, taken, kept = chunk.leases, nil, 0
    for at = 1, #leases do
        local lease = leases[at]
        local part, rest
        if set and (not number or lease.lease == number) and (with_early_acks or lease.session ~= EARLY_ACKS) then
            part, rest = split(lease.set, set)
        end

        leases[at] = nil
        if rest or not part then
            kept = kept + 1
            leases[kept] = lease
        end
        if part then
            taken = push(taken, not rest and lease or { lease = lease.lease, session = lease.session, at = lease.at,
                deadline = lease.deadline, redelivered = lease.redelivered, set = part })
            lease.set, lease.text, chunk.dirty = rest or part, nil, true
            set = without(set, part)
        end
    end
    return taken or {}, set
end

-- The same, and ends those leases.
local function end_leases(q, chunk, number, set, with_early_acks)
    local ended, rest = take(chunk, number, set, with_early_acks)
    for at = 1, #ended do end_lease(q, chunk.c, ended[at], ended[at].set) end
    return ended, rest
end

local function make_ready(q, c, index, first)
    local list = first and q.to_front or q.to_back
    list[#list + 1] = struct.pack(PLACE, c, index)
    need_retry(q, c, index).place = 'R'
    q.available = true
end

-- ---- write back

local function flush_lists(q)
    if not q.has_details then return end

    if #q.to_front > 0 then
        bulk('LPUSH', key_for.ready(q.key), q.to_front)
        q.to_front = {}
    end
    if #q.to_back > 0 then
        bulk('RPUSH', key_for.ready(q.key), q.to_back)
        q.to_back = {}
    end
    if #q.to_free > 0 then
        bulk('RPUSH', key_for.free_keys(q.key), q.to_free)
        q.to_free = {}
    end
    if next(q.to_owned) then
        for session, list in pairs(q.to_owned) do
            bulk('RPUSH', key_for.offered_keys(q.key, session), list)
            redis.call('PEXPIRE', key_for.offered_keys(q.key, session), text_of(OFFER_MS))
        end
        q.to_owned = {}
    end
    if next(q.to_park) then
        for key, list in pairs(q.to_park) do bulk('ZADD', key_for.line(q.key, key), list) end
        q.to_park = {}
    end
end

-- A finished chunk leaves the index unless its messages are kept for seeking.
local function forget_entries(q, entries)
    local ids
    for at = 1, #entries do
        local e = entries[at]
        ids = push(ids, e.name .. '-0')
        q.stored = q.stored - e.n
        if e.c + e.n > q.gaps_before then q.gaps_before = e.c + e.n end
    end
    if ids then bulk('XDEL', key_for.index(q.key), ids) end
    payloads.release(q, entries)
end

local function flush_chunks(q)
    if not next(q.chunks) then return end

    local put, gone, due, finished
    -- The chunks of one lease have the same deadline.
    local last_deadline, score
    for c, chunk in pairs(q.chunks) do
        if chunk and chunk.dirty and chunk.unacked > 0 then
            put = push(put, chunk.name, pack_chunk(chunk))

            local deadline = first_deadline(chunk.leases)
            if deadline ~= chunk.noted and chunk.leases[1] then
                if deadline ~= last_deadline then last_deadline, score = deadline, text_of(deadline) end
                due = push(due, score, chunk.name)
            elseif deadline ~= chunk.noted then
                redis.call('ZREM', key_for.deadlines(q.key), chunk.name)
            end
        elseif chunk and chunk.dirty then
            gone = push(gone, chunk.name)
            if q.retain then
                if c < q.retained_from then put_mask(q, key_for.set_aside, c, '*') end
            elseif c < q.pinned_before then
                put_mask(q, key_for.gone, c, '*')
            else
                finished = push(finished, chunk)
            end
        end
    end

    if put then bulk('HSET', key_for.chunks(q.key), put) end
    if due then bulk('ZADD', key_for.deadlines(q.key), due) end
    if gone then
        bulk('HDEL', key_for.chunks(q.key), gone)
        bulk('ZREM', key_for.deadlines(q.key), gone)
    end
    if finished then forget_entries(q, finished) end
    q.chunks = {}
end

local function flush_retries(q)
    if not next(q.retries) then return end
    local put, gone, size = {}, {}, 0
    for seq, retry in pairs(q.retries) do
        if retry and retry.dirty then
            if seq % ROUND == 0 then gone[#gone + 1] = exponent_name(seq) end
            if retry.gone then
                gone[#gone + 1] = text_of(seq)
            else
                -- Not `min`, because a call costs more than the rest of this loop.
                local failures, counted = retry.failures, retry.counted
                put[size + 1] = text_of(seq)
                put[size + 2] = struct.pack(RETRY, failures < 65535 and failures or 65535, counted < 65535 and counted or 65535,
                    retry.place, retry.aux, retry.chunk, retry.nacked)
                size = size + 2
            end
        end
    end
    if #put > 0 then bulk('HSET', key_for.retries(q.key), put) end
    if #gone > 0 then bulk('HDEL', key_for.retries(q.key), gone) end
    q.retries = {}
end

return {
    ACKED_LATE = ACKED_LATE,
    CHUNK = CHUNK,
    CONFIG = CONFIG,
    DROPPING_LINES = DROPPING_LINES,
    EARLY_ACKS = EARLY_ACKS,
    ENTRY = ENTRY,
    OFFER_MS = OFFER_MS,
    PLACE = PLACE,
    QUEUE = QUEUE,
    RETRY = RETRY,
    TIMED_LEASES = TIMED_LEASES,
    advance_leases_to = advance_leases_to,
    as_chunk = as_chunk,
    by = by,
    count_deferred = count_deferred,
    current = current,
    drop = drop,
    end_lease = end_lease,
    end_leases = end_leases,
    find_entry = find_entry,
    first_deadline = first_deadline,
    flush_chunks = flush_chunks,
    flush_lists = flush_lists,
    flush_retries = flush_retries,
    forget_details = forget_details,
    forget_entries = forget_entries,
    forget_retry = forget_retry,
    fresh_queue = fresh_queue,
    get_chunk = get_chunk,
    get_numbered = get_numbered,
    get_retry = get_retry,
    get_stored_retries = get_stored_retries,
    key_of = key_of,
    live_retry = live_retry,
    load_chunks = load_chunks,
    load_places = load_places,
    load_retries = load_retries,
    make_ready = make_ready,
    need_retry = need_retry,
    open_at = open_at,
    pack_state = pack_state,
    read_chunk = read_chunk,
    read_entry = read_entry,
    read_retry = read_retry,
    report_ended = report_ended,
    take = take,
    write_config = write_config,
    write_entry = write_entry,
}
