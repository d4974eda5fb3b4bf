-- Ordering keys.
-- A key with a message outstanding belongs to the session that has it; what the cursor meets of a key it can't give is
-- parked in the key's line. A failed delivery brings the key's later outstanding messages back behind the failed one. With
-- exactly-once delivery a valid lease goes on instead: the failed message comes again by itself, to anybody, and what is behind
-- the outstanding ones waits for them.

local INFINITE = require('common').INFINITE
local NONE = require('common').NONE
local ZERO = require('common').ZERO
local bulk = require('common').bulk
local text_of = require('common').text_of
local key_for = require('keys')
local may_be_spared = require('outages').may_be_spared
local ACKED_LATE = require('queue').ACKED_LATE
local EARLY_ACKS = require('queue').EARLY_ACKS
local PLACE = require('queue').PLACE
local by = require('queue').by
local count_deferred = require('queue').count_deferred
local end_lease = require('queue').end_lease
local get_chunk = require('queue').get_chunk
local key_of = require('queue').key_of
local need_retry = require('queue').need_retry
local each = require('sets').each
local from_marks = require('sets').from_marks
local size_of = require('sets').size_of
local split = require('sets').split

local byte = string.byte
local max = math.max
local min = math.min
local sub = string.sub

local KEY = '<c8I8c8I4I1I4'
-- `gap`: whether a message failed while others of its key were outstanding, which exactly-once delivery leaves where they are. It
-- lasts until nothing of the key is outstanding. All may be with the owner still, or another session has got the failed one.
local GAP, SHARED_GAP = 1, 2
-- Redis keeps a hash of short values as a list, which it searches from its beginning. Values of this length make it a table.
local KEY_BYTES = 65
-- broker/queue/ordering/window.rs explains a key's `window`, and `window_left`.
local MAX_WINDOW = 1000

-- `out` names the chunks with outstanding messages of the key: sequence, count, sequence, count and so on, ascending.
local function fresh_key()
    return { owner = ZERO, blocked = 0, offered = NONE, line = 0, gap = 0, out = {}, count = 0, stored = false, dirty = false }
end

local function read_key(text)
    local owner, blocked, offered, line, gap, n, at = struct.unpack(KEY, text)
    local out, count = {}, 0
    for i = 1, n * 2, 2 do
        out[i], out[i + 1], at = struct.unpack('<I8I4', text, at)
        count = count + out[i + 1]
    end
    local key = { owner = owner, blocked = blocked, offered = offered, line = line, gap = gap, out = out, count = count,
        stored = true, dirty = false }
    -- A further byte of 1 says that the key is blocked by a deferred message. `counted` is its part of the counters in defer.lua.
    if blocked > 0 and byte(text, at) == 1 then key.deferred, key.counted = true, line end
    -- After that byte comes 1 + the sequence that was leased last, if it came from the line and others were left there.
    local last = line > 0 and #text >= at + 8 and struct.unpack('<I8', text, at + 1)
    if last and last > 0 then key.last_leased = last - 1 end
    -- Then come the window or 0, what is left of it, and whether the key may have early acks.
    if #text >= at + 13 then
        local window, left, early = struct.unpack('<I2I2I1', text, at + 9)
        if window > 0 then key.window, key.window_left = window, left end
        if early == 1 then key.has_early_acks = true end
    end
    return key
end

local function copy_key(key)
    local out = {}
    for at = 1, #key.out do out[at] = key.out[at] end
    return { owner = key.owner, blocked = key.blocked, offered = key.offered, line = key.line, gap = key.gap, out = out,
        count = key.count, stored = key.stored, dirty = key.dirty }
end

-- The key's state, in a table of its own.
local function get_key(q, k)
    local key = q.keys[k]
    if key and not key.shared then return key end
    if key then
        key = copy_key(key)
    else
        local text = redis.call('HGET', key_for.ordering_keys(q.key), k)
        key = text and read_key(text) or fresh_key()
    end
    q.keys[k] = key
    return key
end

-- Most keys of a chunk are in the same state, and go from there to the same next one. They share its table, which is never
-- changed, as long as none has a line, a gap, a window or early acks, and none is blocked.
local function shared_key(q, text)
    local name = text or ''
    local key = q.same[name]
    if not key then
        key = text and read_key(text) or fresh_key()
        if key.line > 0 or key.blocked > 0 or key.gap > 0 or key.window or key.has_early_acks then return key end
        key.shared = true
        q.same[name] = key
    end
    return key
end

-- Reads several keys that are not known yet in one go.
local function read_keys(q, missing, count)
    local keys = q.keys
    for from = 1, count, 1000 do
        local last = min(from + 999, count)
        local texts = redis.call('HMGET', key_for.ordering_keys(q.key), unpack(missing, from, last))
        for at = 1, #texts do keys[missing[from + at - 1]] = shared_key(q, texts[at]) end
    end
end

-- Counts a set of a chunk's messages by key: the counts, and a list of the keys. Messages without a key are left out.
local function count_keys(chunk, set)
    local names, counts, list, size = chunk.keys, {}, {}, 0
    each(set, function(index)
        local k = sub(names, index * 8 + 1, index * 8 + 8)
        local count = counts[k]
        if count then
            counts[k] = count + 1
        elseif k ~= ZERO then
            counts[k] = 1
            size = size + 1
            list[size] = k
        end
    end)
    return counts, list
end

-- Puts the states of the listed keys into `q.keys`. They may be shared.
local function read_missing_keys(q, list)
    local keys, missing = q.keys, {}
    for at = 1, #list do
        if not keys[list[at]] then missing[#missing + 1] = list[at] end
    end
    read_keys(q, missing, #missing)
end

-- Lists the keys of a set of a chunk's messages, and reads their states.
local function keys_in(q, chunk, set)
    local list = { chunk.keys }
    if #chunk.keys > 8 then list = select(2, count_keys(chunk, set)) end

    read_missing_keys(q, list)
    return list
end

-- Reads the keys of a chunk's messages `lo` to `hi` in one go.
local function load_keys(q, chunk, lo, hi)
    local keys, names, missing, count = q.keys, chunk.keys, {}, 0
    if #names == 8 then
        get_key(q, names)
        return
    end
    for index = lo, hi do
        local k = sub(names, index * 8 + 1, index * 8 + 8)
        if keys[k] == nil and k ~= ZERO then
            count = count + 1
            missing[count], keys[k] = k, false
        end
    end
    read_keys(q, missing, count)
end

local function pack_key(key)
    local out = key.out
    local text = struct.pack(KEY, key.owner, key.blocked, key.offered, key.line, key.gap, #out / 2)
    for at = 1, #out, 1000 do
        local last = min(at + 999, #out)
        text = text .. struct.pack('<' .. string.rep('I8I4', (last - at + 1) / 2), unpack(out, at, last))
    end
    local last = key.last_leased and key.line > 0 and key.last_leased + 1
    if key.window or key.has_early_acks then
        text = text .. struct.pack('<I1I8I2I2I1', key.deferred and 1 or 0, last or 0, key.window or 0, key.window_left or 0,
            key.has_early_acks and 1 or 0)
    elseif last then
        text = text .. struct.pack('<I1I8', key.deferred and 1 or 0, last)
    elseif key.deferred then
        text = text .. '\1'
    end
    return #text < KEY_BYTES and text .. string.rep('\0', KEY_BYTES - #text) or text
end

local function flush_keys(q)
    if not next(q.keys) then return end
    local put, gone, at = {}, {}, 0
    for k, key in pairs(q.keys) do
        if key.dirty then
            if key.deferred or key.counted then
                count_deferred(q, 'dk', (key.deferred and 1 or 0) - (key.counted and 1 or 0))
                count_deferred(q, 'dm', (key.deferred and key.line or 0) - (key.counted or 0))
            end
            if key.count == 0 and key.line == 0 then
                if key.stored then gone[#gone + 1] = k end
            else
                local text = key.text
                if not text then
                    text = pack_key(key)
                    if key.shared then key.text = text end
                end
                put[at + 1] = k
                put[at + 2] = text
                at = at + 2
            end
        end
    end
    if at > 0 then bulk('HSET', key_for.ordering_keys(q.key), put) end
    if #gone > 0 then bulk('HDEL', key_for.ordering_keys(q.key), gone) end
    q.keys = {}
end

-- The sequence, chunk and index of the first message in a key's line. The sequence is INFINITE if there is none.
local function first_in_line(q, k)
    local place = redis.call('ZRANGE', key_for.line(q.key, k), '0', '0')[1]
    if not place then return INFINITE end

    local c, index = struct.unpack(PLACE, place)
    return c + index, c, index
end

-- Whether nothing of the key is outstanding that comes before this message.
local function is_first(q, k, key, c, index)
    local first, count = key.out[1], key.out[2]
    if not first or first > c then return true end
    if first < c then return false end
    local chunk, earlier, later = get_chunk(q, c), false, 0
    for _, lease in ipairs(chunk and chunk.leases or {}) do
        each(lease.set, function(i)
            if key_of(q, chunk, i) ~= k then return end
            if i < index then earlier = true else later = later + 1 end
        end)
    end
    -- What this call leases is not in the chunk yet.
    return not earlier and count <= later
end

-- Who may have the first message in the line of a key with a gap.
local function next_owner(q, k, key)
    local _, c, index = first_in_line(q, k)
    if c and is_first(q, k, key, c, index) then return ZERO end
    return key.gap == GAP and key.owner or NONE
end

-- Ends a key's backoff or deferral.
local function unblock(q, k, key)
    redis.call('ZREM', key_for.blocked_keys(q.key), k)
    key.blocked, key.deferred = 0, nil
end

-- Decides anew to whom a key's line is offered.
local function key_changed(q, k, key)
    key.dirty = true
    if key.count == 0 then
        key.owner, key.gap, key.has_early_acks = ZERO, 0, nil
        if key.line == 0 then
            key.window = nil
            if key.blocked > 0 then unblock(q, k, key) end
            key.offered = NONE
            return
        end
    end
    if key.line == 0 or key.blocked > 0 then return end
    local owner = key.gap == 0 and key.owner or next_owner(q, k, key)
    if key.offered == owner then return end
    key.offered = owner
    if owner == ZERO then
        q.to_free[#q.to_free + 1] = k
        q.available = true
    elseif owner ~= NONE then
        local list = q.to_owned[owner] or {}
        list[#list + 1] = k
        q.to_owned[owner] = list
        q.owners[owner] = true
    end
end

-- `count` messages of chunk `c` go to the session.
local function key_start(key, session, c, count)
    key.dirty = true
    if key.gap > 0 and key.owner ~= session then key.gap = SHARED_GAP end
    key.owner = session
    key.count = key.count + count
    local out = key.out
    local at = #out - 1
    if at < 0 or out[at] < c then
        out[at + 2], out[at + 3] = c, count
        return
    end
    while at > 0 and out[at] > c do at = at - 2 end
    if at > 0 and out[at] == c then
        out[at + 1] = out[at + 1] + count
    else
        table.insert(out, at + 2, count)
        table.insert(out, at + 2, c)
    end
end

-- The same for one message.
local function key_starts(q, k, key, session, c)
    if not key.shared then return key_start(key, session, c, 1) end
    local after = key.started
    if not after or key.started_in ~= c or after.owner ~= session then
        after = copy_key(key)
        after.shared = true
        key_start(after, session, c, 1)
        key.started, key.started_in = after, c
    end
    q.keys[k] = after
end

local function key_left(key, c, count)
    key.dirty = true
    local out = key.out
    for at = 1, #out, 2 do
        if out[at] == c then
            out[at + 1] = out[at + 1] - count
            key.count = key.count - count
            if out[at + 1] == 0 then
                table.remove(out, at)
                table.remove(out, at)
            end
            return
        end
    end
end

-- Call when a message of the key is gone that its early acks may have waited for.
local function note_unblocked(q, k, key)
    if key.has_early_acks then q.unblocked[k] = true end
end

-- A leased message has become a dead letter.
local function key_settled(q, k, c)
    local key = get_key(q, k)
    key_left(key, c, 1)
    note_unblocked(q, k, key)
    key_changed(q, k, key)
end

local function advance_window(key, count)
    while key.window and count >= key.window_left do
        count = count - key.window_left
        key.window = key.window * 2 < MAX_WINDOW and key.window * 2 or nil
        key.window_left = key.window
    end
    if key.window then key.window_left = key.window_left - count end
end

local function key_removed(q, k, key, c, count)
    key_left(key, c, count)
    advance_window(key, count)
    note_unblocked(q, k, key)
    key_changed(q, k, key)
end

-- A set of a chunk's leased messages is removed.
local function keys_settled(q, c, chunk, set)
    if not q.ordered or chunk.keys == '' then return end
    if #chunk.keys == 8 then return key_removed(q, chunk.keys, get_key(q, chunk.keys), c, size_of(set)) end
    local counts, list = count_keys(chunk, set)
    local keys = q.keys
    read_missing_keys(q, list)
    for at = 1, #list do
        local k = list[at]
        local key, count = keys[k], counts[k]
        if key.shared then
            if key.left_of ~= c then key.left, key.left_of = {}, c end
            local after = key.left[count]
            if not after then
                after = copy_key(key)
                after.shared = true
                key_left(after, c, count)
                key_changed(q, k, after)
                key.left[count] = after
            end
            keys[k] = after
        else
            key_removed(q, k, key, c, count)
        end
    end
end

local function to_line(q, k, key, c, index)
    key.line = key.line + redis.call('ZADD', key_for.line(q.key, k), text_of(c + index), struct.pack(PLACE, c, index))
    key.dirty = true
    -- It must not wait for the time of a later message.
    if key.deferred and first_in_line(q, k) == c + index then unblock(q, k, key) end
end

-- Takes a waiting message out of its key's line. The backoff of the first one ends with it.
local function leave_line(q, k, c, index)
    local key = get_key(q, k)
    if key.blocked > 0 and first_in_line(q, k) == c + index then unblock(q, k, key) end
    key.line = key.line - redis.call('ZREM', key_for.line(q.key, k), struct.pack(PLACE, c, index))
    if key.gap > 0 then note_unblocked(q, k, key) end
    key_changed(q, k, key)
end

-- Takes every later outstanding message of the key back into the line. Those whose lease ended by `at` fail by themselves; of the
-- others the lease is noted, because its holder may yet say that they failed.
local function take_back(q, key, k, c, index, at)
    local seq, list = c + index, {}
    for i = 1, #key.out, 2 do
        if key.out[i] >= c then list[#list + 1] = key.out[i] end
    end
    for _, later in ipairs(list) do
        local other = get_chunk(q, later)
        local kept = {}
        for _, lease in ipairs(other and other.leases or {}) do
            local marks, any = {}, false
            if lease.deadline > at or lease.session == EARLY_ACKS or may_be_spared(q, lease) then
                each(lease.set, function(i)
                    if later + i > seq and key_of(q, other, i) == k then
                        marks[i] = true
                        any = true
                    end
                end)
            end
            local rest = lease.set
            if any then
                local taken
                taken, rest = split(lease.set, from_marks(marks, lease.set.lo, lease.set.hi))
                end_lease(q, later, lease, taken)
                lease.text, other.dirty = nil, true
                each(taken, function(i)
                    local retry = need_retry(q, later, i)
                    retry.place, retry.aux = 'N', lease.lease
                    key_left(key, later, 1)
                    to_line(q, k, key, later, i)
                end)
            end
            if rest then
                lease.set = rest
                kept[#kept + 1] = lease
            end
        end
        if other then other.leases = kept end
    end
end

-- Puts a message that was outstanding back at the head of its key's line.
local function bring_back(q, c, index, k, at, blocked_until)
    local key = get_key(q, k)
    key_left(key, c, 1)
    to_line(q, k, key, c, index)
    local retry = need_retry(q, c, index)
    retry.place, retry.aux = 'N', 0
    -- A message that is about to be removed is not delivered again, so no later one has to follow it.
    local returns = retry.nacked ~= ACKED_LATE
    if returns and not q.once then
        take_back(q, key, k, c, index, at)
    elseif returns and key.count > 0 then
        key.gap = max(key.gap, GAP)
    end
    if blocked_until > max(at, key.blocked) then
        key.blocked = blocked_until
        key.offered = NONE
        redis.call('ZADD', key_for.blocked_keys(q.key), text_of(blocked_until), k)
        by(q, blocked_until)
    end
    key_changed(q, k, key)
end

return {
    SHARED_GAP = SHARED_GAP,
    bring_back = bring_back,
    first_in_line = first_in_line,
    flush_keys = flush_keys,
    get_key = get_key,
    is_first = is_first,
    key_changed = key_changed,
    key_settled = key_settled,
    key_start = key_start,
    key_starts = key_starts,
    keys_in = keys_in,
    keys_settled = keys_settled,
    leave_line = leave_line,
    load_keys = load_keys,
    note_unblocked = note_unblocked,
    read_key = read_key,
    read_missing_keys = read_missing_keys,
    to_line = to_line,
}
