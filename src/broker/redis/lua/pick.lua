-- Chooses the messages for a lease.

local INFINITE = require('common').INFINITE
local NONE = require('common').NONE
local ZERO = require('common').ZERO
local bulk = require('common').bulk
local on_error = require('common').on_error
local push = require('common').push
local text_of = require('common').text_of
local key_for = require('keys')
local mask_of = require('masks').mask_of
local unmasked = require('masks').unmasked
local unkeyed = require('notify').unkeyed
local SHARED_GAP = require('ordering').SHARED_GAP
local first_in_line = require('ordering').first_in_line
local get_key = require('ordering').get_key
local key_changed = require('ordering').key_changed
local key_start = require('ordering').key_start
local key_starts = require('ordering').key_starts
local load_keys = require('ordering').load_keys
local read_missing_keys = require('ordering').read_missing_keys
local payloads = require('payloads')
local OFFER_MS = require('queue').OFFER_MS
local PLACE = require('queue').PLACE
local as_chunk = require('queue').as_chunk
local flush_lists = require('queue').flush_lists
local get_chunk = require('queue').get_chunk
local key_of = require('queue').key_of
local live_retry = require('queue').live_retry
local load_places = require('queue').load_places
local load_retries = require('queue').load_retries
local read_entry = require('queue').read_entry
local has = require('sets').has

local ceil = math.ceil
local floor = math.floor
local max = math.max
local min = math.min
local sub = string.sub

-- Messages of keys that other sessions have which one call puts into the keys' lines, before it leaves the rest to the next:
-- about 1 ms of server time.
local PARKED_PER_CALL = 1000

-- A session looks past this many messages of one of its own keys. Each takes memory while it is parked.
local MAX_LOOKAHEAD = 1000000

-- Bytes that sealing adds to each message of a chunk: the id in decimal and the publish time.
local function seal_bytes(e)
    local nanos = e.ms % 1000 * 1000000
    local length = nanos < 128 and 1 or nanos < 16384 and 2 or nanos < 2097152 and 3 or nanos < 268435456 and 4 or 5
    local digits = e.id >= 1e15 and 16 or #text_of(e.id)
    return 2 + digits + 4 + 5 + length
end

-- End offsets of the messages `lo` to `hi`, with the end of the one before at `lo - 1`.
local function offsets(q, e, lo, hi)
    local from = max(lo - 1, 0)
    local text = redis.call('GETRANGE', payloads.key(q, e), text_of(from * 4), text_of(hi * 4 + 3))
    local ends = { [-1] = 0 }
    if #text ~= (hi - from + 1) * 4 then return nil end
    local at = 1
    for index = from, hi do ends[index], at = struct.unpack('<I4', text, at) end
    return ends
end

-- The limits of one session's demand, and what is picked for it. `per_key` is 0 without a fair share.
local function new_pick(q, demand)
    local per_key, max_per_key = demand.per_key, demand.max_per_key or INFINITE
    local room = q.detached and 0 or demand.max_inflight - q.out + q.acked_early
    return { session = demand.session, max_bytes = demand.max_bytes, deadline = q.now + demand.deadline_ms,
        left = room > 0 and min(demand.max_messages, room) or 0, bytes = 0, count = 0, parked = 0, takers = 1, parts = false,
        fair = per_key > 0, per_key = per_key > 0 and per_key < max_per_key and per_key or max_per_key,
        max_per_key = max_per_key, has_key_windows = demand.has_key_windows }
end

-- Whether the session must leave this redelivery to others. `in_cooldown` has attempts by sequence; see common/cooldown.rs.
local function is_in_cooldown(q, pick, seq)
    local retry = pick.in_cooldown and pick.in_cooldown[seq] and live_retry(q, seq)
    return retry and retry.failures + 1 == pick.in_cooldown[seq]
end

local function is_line_in_cooldown(q, pick, k)
    return pick.in_cooldown and is_in_cooldown(q, pick, (first_in_line(q, k)))
end

-- Notes a member of one of the queue's lists that the session does not take.
local function skip(pick, list, member)
    pick.skipped = pick.skipped or {}
    pick.skipped[list] = pick.skipped[list] or {}
    table.insert(pick.skipped[list], member)
end

-- Puts the skipped members back at the front of their lists.
local function restore_skipped(q, pick)
    for list, members in pairs(pick.skipped) do
        local reversed = {}
        for at = #members, 1, -1 do reversed[#reversed + 1] = members[at] end
        bulk('LPUSH', list, reversed)
        if list == key_for.offered_keys(q.key, pick.session) then redis.call('PEXPIRE', list, text_of(OFFER_MS)) end
    end
end

local function wants(pick)
    return pick.left > 0 and (pick.count == 0 or pick.bytes < pick.max_bytes)
end

-- How many more messages of a key may be leased.
local function room_of(key, pick)
    return min(pick.has_key_windows and key.window and key.window_left or INFINITE, pick.max_per_key) - key.count
end

-- Adds the messages `lo` to `hi` to the chunk's `part`, which is what the pick has of that chunk: `count` messages from `lo` to
-- `hi`, or only those in `marks`.
local function give_range(pick, chunk, lo, hi, bytes)
    local count, part = hi - lo + 1, chunk.part
    pick.left, pick.count, pick.bytes = pick.left - count, pick.count + count, pick.bytes + bytes
    if not part then
        chunk.part = { chunk = chunk, lo = lo, hi = hi, count = count }
        pick.parts = push(pick.parts, chunk.part)
        return
    end

    local marks = part.marks
    if not marks and lo ~= part.hi + 1 then
        marks = {}
        for index = part.lo, part.hi do marks[index] = true end
        part.marks = marks
    end
    if marks then
        for index = lo, hi do marks[index] = true end
    end

    if lo < part.lo then part.lo = lo end
    if hi > part.hi then part.hi = hi end
    part.count = part.count + count
end

local function message_bytes(q, pick, chunk, index)
    if pick.max_bytes - pick.bytes > chunk.bytes then return chunk.bytes / chunk.n end
    local ends = offsets(q, chunk, index, index)
    if not ends then return 0 end
    return ends[index] - ends[index - 1] + seal_bytes(chunk)
end

local function give(q, pick, chunk, index)
    give_range(pick, chunk, index, index, message_bytes(q, pick, chunk, index))

    local retry = chunk.touched and live_retry(q, chunk.c + index)
    if not retry then return end

    local part = chunk.part
    retry.place, retry.dirty, part.retried = 'L', true, true
    if retry.failures > 0 then
        part.failures = push(part.failures, struct.pack('<I2I2I2', index, min(retry.failures, 65535), min(retry.counted, 65535)))
    end
end

local function lease_line(q, pick, k, most)
    local name = key_for.line(q.key, k)
    local key, taken, seqs, chunks = get_key(q, k), 0, {}, {}
    -- Behind a gap the next one may be for somebody else.
    local places = redis.call('ZRANGE', name, '0', text_of(key.gap > 0 and 0 or min(most, pick.left) - 1))
    for at, place in ipairs(places) do
        local c, index = struct.unpack(PLACE, place)
        chunks[at], seqs[at] = c, c + index
    end
    if pick.retries == nil then pick.retries = next(q.retries) ~= nil or redis.call('EXISTS', key_for.retries(q.key)) == 1 end
    if pick.retries then load_retries(q, seqs) end
    -- The line has the messages of one chunk after those of the other.
    local last, chunk, count = nil, nil, 0
    for at = 1, #places do
        if not wants(pick) then break end
        local c = chunks[at]
        if c ~= last then
            if count > 0 then key_start(key, pick.session, last, count) end
            last, chunk, count = c, get_chunk(q, c), 0
            if chunk and pick.retries then chunk.touched = true end
        end
        taken = at
        if chunk then
            count = count + 1
            give(q, pick, chunk, seqs[at] - c)
        end
    end
    if count > 0 then key_start(key, pick.session, last, count) end
    if taken > 0 then redis.call('ZREMRANGEBYRANK', name, '0', text_of(taken - 1)) end
    key.line = key.line - taken
    if taken > 0 then key.last_leased = key.line > 0 and seqs[taken] or nil end
end

-- Leases from the lines that are offered to `owner`, in turn, until the call has `total` messages.
local function lease_keys(q, pick, owner, total)
    if pick.count >= total or not wants(pick) then return end
    flush_lists(q)
    local name = owner == ZERO and key_for.free_keys(q.key) or key_for.offered_keys(q.key, owner)
    local count, turn = INFINITE, pick.per_key
    if owner == ZERO and pick.takers > 1 then
        pick.free_keys = pick.free_keys or ceil(redis.call('LLEN', name) / pick.takers)
        count = pick.free_keys
    elseif owner ~= ZERO and pick.fair then
        turn = max(turn, ceil((total - pick.count) / max(redis.call('LLEN', name), 1)))
    end
    turn = min(turn, pick.max_per_line or INFINITE)

    -- The list is read in parts that should suffice, and what was used of it is removed at the end.
    local served, used, part, at, size = {}, 0, {}, 0, 0
    while count > 0 and pick.count < total and wants(pick) do
        if at == size then
            size = min(ceil(min(pick.left, total - pick.count) / turn) + 1, 100)
            part, at = redis.call('LRANGE', name, text_of(used), text_of(used + size - 1)), 0
            read_missing_keys(q, part)
        end
        local k = part[at + 1]
        if not k then break end
        used, at = used + 1, at + 1

        local key = q.keys[k].offered == owner and get_key(q, k)
        if key and is_line_in_cooldown(q, pick, k) then
            skip(pick, name, k)
        elseif key and pick.max_per_line and key.served_to == pick then
            served[#served + 1] = k
        elseif key then
            key.served_to = pick
            key.offered = NONE
            count = count - 1

            -- The leased messages of a free key, if it has any, wait for the first one in its line.
            local room, before = max(room_of(key, pick), owner == ZERO and 1 or 0), pick.count
            if room > 0 then lease_line(q, pick, k, min(turn, total - pick.count, room)) end

            -- A key without room is offered again when one of its leases ends.
            if pick.count - before < room then key_changed(q, k, key) else key.dirty = true end
        end
    end
    if used > 0 then redis.call('LTRIM', name, text_of(used), '-1') end

    for _, k in ipairs(served) do
        local key = get_key(q, k)
        key.offered = NONE
        key_changed(q, k, key)
    end
    if owner == ZERO then pick.free_keys = count end
end

local function lease_ready(q, pick, share)
    while share > 0 and wants(pick) do
        local places = redis.call('LPOP', key_for.ready(q.key), text_of(min(share, pick.left, 100)))
        if not places then return end
        local undo_earlier = on_error.undo
        on_error.undo = function()
            for at = #places, 1, -1 do redis.call('LPUSH', key_for.ready(q.key), places[at]) end
            if undo_earlier then undo_earlier() end
        end
        local chunks, sequences = load_places(q, places)
        for at, place in ipairs(places) do
            if not wants(pick) then
                -- The byte budget ended first: the rest goes back to where it was.
                for rest = #places, at, -1 do redis.call('LPUSH', key_for.ready(q.key), places[rest]) end
                return
            end
            local c, seq = chunks[at], sequences[at]
            local retry = live_retry(q, seq)
            local chunk = retry and retry.place == 'R' and get_chunk(q, c)
            if chunk and is_in_cooldown(q, pick, seq) then
                skip(pick, key_for.ready(q.key), place)
            elseif chunk then
                chunk.touched = true
                give(q, pick, chunk, seq - c)
                share = share - 1
            end
        end
    end
end

-- How many messages of the entry from `lo` on fit the budget, and their bytes.
local function fit(q, pick, e, lo)
    local count = min(pick.left, e.n - lo)
    if pick.max_bytes - pick.bytes >= e.bytes then
        return count, count == e.n and e.bytes or floor(e.bytes * count / e.n)
    end
    local ends = offsets(q, e, lo, lo + count - 1)
    if not ends then return count, 0 end
    local seal, bytes = seal_bytes(e), 0
    for given = 1, count do
        if (pick.count > 0 or given > 1) and pick.bytes + bytes >= pick.max_bytes then return given - 1, bytes end
        local index = lo + given - 1
        bytes = bytes + ends[index] - ends[index - 1] + seal
    end
    return count, bytes
end

local function park(q, pick, k, c, index)
    pick.parked = pick.parked + 1
    local key, list = get_key(q, k), q.to_park[k]
    key.line = key.line + 1
    if not list then
        list = {}
        q.to_park[k] = list
        key_changed(q, k, key)
    end
    local size = #list
    list[size + 1], list[size + 2] = text_of(c + index), struct.pack(PLACE, c, index)
end

-- Whether the session may have messages of the key that the cursor meets.
local function is_open(key, pick)
    return key.line == 0 and key.blocked == 0 and key.gap ~= SHARED_GAP and key.count < pick.per_key
        and (key.owner == pick.session or key.owner == ZERO) and (not key.window or room_of(key, pick) > 0)
end

-- Whether the session may have this message; if its key is another's, it is parked.
local function admit(q, pick, c, chunk, index, mask)
    if mask and has(mask, index) then return false end
    local k = key_of(q, chunk, index)
    if not k then return true end
    local key = q.keys[k] or get_key(q, k)
    if is_open(key, pick) then
        key_starts(q, k, key, pick.session, c)
        return true
    end
    park(q, pick, k, c, index)
    return false
end

local function lease_entry_keyed(q, pick, e, chunk, lo, mask)
    local c = e.c
    if q.ordered and e.keys ~= '' then load_keys(q, chunk, lo, min(lo + pick.left, e.n) - 1) end
    if pick.max_bytes - pick.bytes <= chunk.bytes then
        -- The byte budget may end within the entry, so that each message has to be looked up.
        for index = lo, e.n - 1 do
            if not wants(pick) then return index end
            if admit(q, pick, c, chunk, index, mask) then give(q, pick, chunk, index) end
        end
        return e.n
    end
    local share = chunk.bytes / chunk.n
    if not mask and q.ordered and #e.keys == 8 then
        local key = get_key(q, e.keys)
        local count = min(pick.left, e.n - lo)
        if is_open(key, pick) and key.count + count <= pick.per_key and count <= room_of(key, pick) then
            key_start(key, pick.session, c, count)
            give_range(pick, chunk, lo, lo + count - 1, share * count)
            return lo + count
        end
    end
    local index, left, first = lo, pick.left, nil
    local keys, session, names = q.keys, pick.session, not mask and q.ordered and #e.keys > 8 and e.keys
    while index < e.n and left > 0 do
        -- Most messages are of keys that are read and free, or the session's.
        local k = names and sub(names, index * 8 + 1, index * 8 + 8)
        local key, open = k and keys[k], true
        if key and is_open(key, pick) then
            key_starts(q, k, key, session, c)
        elseif key then
            open = false
            park(q, pick, k, c, index)
        else
            open = admit(q, pick, c, chunk, index, mask)
        end
        if open then
            first = first or index
            left = left - 1
        elseif first then
            give_range(pick, chunk, first, index - 1, share * (index - first))
            first = nil
        end
        index = index + 1
    end
    if first then give_range(pick, chunk, first, index - 1, share * (index - first)) end
    return index
end

-- Whether the session must take from the line of the entry's first key before it may park more there.
local function ends_lookahead(q, pick, e)
    local k = q.unacked > MAX_LOOKAHEAD and key_of(q, e, 0)
    local key = k and get_key(q, k)
    return key and key.owner == pick.session and key.line >= MAX_LOOKAHEAD
end

local function lease_entry(q, pick, e)
    local lo = q.skip
    if pick.fair and lo == 0 and ends_lookahead(q, pick, e) then return 0 end
    local chunk = lo > 0 and get_chunk(q, e.c)
    -- Everything before the cursor is acknowledged, and behind it set aside.
    if lo > 0 and not chunk then return e.n end
    local mask = mask_of(q, e.c)
    if not chunk then
        chunk = as_chunk(e)
        if mask then chunk.unacked = unmasked(e, mask) end
        q.chunks[e.c] = chunk
    end
    if chunk.unacked == 0 then
        q.chunks[e.c] = nil
        -- A seek can leave any number of masked entries, so they count towards the limit of a call.
        pick.parked = pick.parked + 1
        return e.n
    end
    chunk.dirty = true
    if mask or (q.ordered and e.keys ~= '') then return lease_entry_keyed(q, pick, e, chunk, lo, mask) end
    local count, bytes = fit(q, pick, e, lo)
    if count > 0 then give_range(pick, chunk, lo, lo + count - 1, bytes) end
    return lo + count
end

local function lease_fresh(q, pick)
    if not wants(pick) or q.cur >= q.next_seq then return end
    -- The first entry tells about how many the messages wanted are in: those read in vain cost as much.
    local batch, size = 1, 1
    local open = q.skip > 0 and get_chunk(q, q.cur)
    if open then
        -- In the middle of an entry the chunk says what the index would.
        local stop = lease_entry(q, pick, open)
        if stop < open.n then
            q.skip = stop
            return
        end
        q.cur, q.skip = open.c + open.n, 0
    end
    while wants(pick) and pick.parked < PARKED_PER_CALL and q.cur < q.next_seq do
        local rows = redis.call('XRANGE', key_for.index(q.key), text_of(q.cur), '+', 'COUNT', text_of(batch))
        for at = 1, #rows do
            if not wants(pick) or pick.parked >= PARKED_PER_CALL then return end
            local e = read_entry(rows[at])
            if e.c ~= q.cur then q.cur, q.skip = e.c, 0 end
            size = e.n
            local stop = lease_entry(q, pick, e)
            if stop < e.n then
                q.skip = stop
                return
            end
            q.cur, q.skip = e.c + e.n, 0
        end
        if #rows < batch then
            if wants(pick) then q.cur, q.skip = q.next_seq, 0 end
            return
        end
        batch = min(ceil(pick.left / size), 100)
    end
end

-- Redelivered and fresh messages take turns, so that a message that fails again and again doesn't starve the rest.
local function lease_unparked(q, pick)
    local ready = redis.call('LLEN', key_for.ready(q.key)) > 0
    if not ready then return lease_fresh(q, pick) end
    local share = pick.left
    if q.cur + q.skip < q.next_seq then
        share = q.redelivered == 0 and ceil(pick.left / 2) or floor(pick.left / 2)
        q.redelivered = q.redelivered == 0 and share > 0 and 1 or 0
    end
    lease_ready(q, pick, share)
    lease_fresh(q, pick)
    lease_ready(q, pick, pick.left)
end

-- The two passes of a fair share are described in broker/fair_share.rs.
local function lease_all(q, pick)
    if not q.ordered then return lease_unparked(q, pick) end
    if not pick.fair then lease_keys(q, pick, pick.session, INFINITE) end
    -- Free keys and fresh messages get half each; an odd message goes to them in turn.
    lease_keys(q, pick, ZERO, pick.fair and floor((pick.left + q.lease % 2) / 2) or INFINITE)
    local for_others = 0
    if pick.takers > 1 then
        local share = ceil(unkeyed(q) / pick.takers)
        for_others = max(pick.left - (pick.count == 0 and max(share, 1) or share), 0)
    end
    pick.left = pick.left - for_others
    lease_unparked(q, pick)
    if not pick.fair then return end
    pick.left = pick.left + for_others
    lease_keys(q, pick, ZERO, INFINITE)
    lease_keys(q, pick, pick.session, pick.unreserved)
end

return {
    PARKED_PER_CALL = PARKED_PER_CALL,
    lease_all = lease_all,
    lease_entry = lease_entry,
    new_pick = new_pick,
    offsets = offsets,
    restore_skipped = restore_skipped,
    seal_bytes = seal_bytes,
}
