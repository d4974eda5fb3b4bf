-- Seeks.

local on_queue = require('arguments').on_queue
local text_of = require('common').text_of
local key_for = require('keys')
local respond = require('notify').respond
local write_back = require('notify').write_back
local PLACE = require('queue').PLACE
local RETRY = require('queue').RETRY
local end_lease = require('queue').end_lease
local flush_chunks = require('queue').flush_chunks
local get_chunk = require('queue').get_chunk
local key_of = require('queue').key_of
local put_mask = require('queue').put_mask
local read_entry = require('queue').read_entry
local from_marks = require('sets').from_marks
local join = require('sets').join
local pack_set = require('sets').pack_set
local size_of = require('sets').size_of
local split = require('sets').split
local advance = require('time').advance
local forget_entry = require('time').forget_entry
local is_kept = require('time').is_kept
local mask_of = require('time').mask_of
local unmasked = require('time').unmasked

local floor = math.floor
local max = math.max

local functions = {}

local DELIVERY_KEYS = {
    key_for.chunks, key_for.deadlines, key_for.retries, key_for.ready, key_for.delayed, key_for.woken, key_for.dead_letters,
        key_for.ordering_keys, key_for.free_keys, key_for.blocked_keys, key_for.settled_leases, key_for.settled_times,
        key_for.set_aside,
}

-- Ends every delivery and forgets what was remembered of single messages.
local function drop_deliveries(q)
    flush_chunks(q)
    for _, text in ipairs(redis.call('ZRANGE', key_for.deadlines(q.key), '0', '-1')) do
        local c = tonumber(text)
        for _, lease in ipairs((get_chunk(q, c) or { leases = {} }).leases) do end_lease(q, c, lease, lease.set) end
    end
    for _, k in ipairs(redis.call('HKEYS', key_for.ordering_keys(q.key))) do redis.call('UNLINK', key_for.line(q.key, k)) end
    for _, key in ipairs(DELIVERY_KEYS) do redis.call('UNLINK', key(q.key)) end
    redis.call('HDEL', q.key, 'du', 'dk', 'dm')
    q.chunks, q.retries, q.keys, q.counts = {}, {}, {}, {}
    q.to_front, q.to_back, q.to_free, q.to_owned, q.to_park = {}, {}, {}, {}, {}
    q.out = 0
end

-- Which messages of chunks before the cursor are unacknowledged: chunk -> set.
local function unacked_sets(q)
    local sets = {}
    local marks = {}
    for _, text in ipairs(redis.call('HKEYS', key_for.chunks(q.key))) do
        local c = tonumber(text)
        local chunk = get_chunk(q, c)
        local live
        for _, lease in ipairs(chunk.leases) do live = live and join(live, lease.set) or lease.set end
        if c == q.cur and q.skip > 0 and q.skip < chunk.n then
            local rest = { lo = q.skip, hi = chunk.n - 1, count = chunk.n - q.skip }
            live = live and join(live, rest) or rest
        end
        local mask = live and c == q.cur and mask_of(q, c)
        if mask then
            local _, rest = split(live, mask)
            live = rest
        end
        sets[c] = live or false
        marks[c] = {}
        if (live and size_of(live) or 0) < chunk.unacked and q.ordered and chunk.keys ~= '' then
            -- What is parked in a line has no record of its own.
            for index = 0, chunk.n - 1 do
                local k = key_of(q, chunk, index)
                if k and redis.call('ZSCORE', key_for.line(q.key, k), struct.pack(PLACE, c, index)) then
                    marks[c][index] = true
                end
            end
        end
    end
    local all = redis.call('HGETALL', key_for.retries(q.key))
    for at = 1, #all, 2 do
        local _, _, _, _, c = struct.unpack(RETRY, all[at + 1])
        if marks[c] then marks[c][tonumber(all[at]) - c] = true end
    end
    for c, list in pairs(marks) do
        if next(list) then
            local chunk = get_chunk(q, c)
            local waiting = from_marks(list, 0, chunk.n - 1)
            sets[c] = sets[c] and join(sets[c], waiting) or waiting
        end
    end
    return sets
end

-- What was acknowledged without being kept does not come back.
local function let_go(q)
    for c, set in pairs(unacked_sets(q)) do
        local chunk = get_chunk(q, c)
        local whole = { lo = 0, hi = chunk.n - 1, count = chunk.n }
        local _, gone = whole, whole
        if set then _, gone = split(whole, set) end
        if gone then put_mask(q, key_for.gone, c, pack_set(gone)) end
    end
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

-- Counts the messages and bytes from entry `first` on that are unacknowledged after the move.
local function recount(q, first)
    q.unacked, q.bytes = 0, 0
    local from = first.c
    local border = max(q.holes, q.masked + 1)
    while from < border do
        local rows = redis.call('XRANGE', key_for.index(q.key), text_of(from), text_of(border - 1), 'COUNT', '200')
        for _, row in ipairs(rows) do
            local e = read_entry(row)
            local unacked = unmasked(e, mask_of(q, e.c))
            q.unacked = q.unacked + unacked
            q.bytes = q.bytes + floor(e.bytes * unacked / e.n)
            from = e.c + e.n
        end
        if #rows < 200 then break end
    end
    local rows = redis.call('XRANGE', key_for.index(q.key), text_of(max(from, border)), '+', 'COUNT', '1')
    if rows[1] then
        local e = read_entry(rows[1])
        q.unacked = q.unacked + q.next_seq - e.c
        q.bytes = q.bytes + q.total - e.before
    end
end

-- Entries that one call looks at before a seek: some milliseconds.
local TRIMMED_PER_CALL = 500

-- Removes entries from `from` on that were acknowledged and are kept no longer. Answers where to go on, or nil.
local function trim_entries(q, from)
    if from >= q.trim then return nil end
    local rows = redis.call('XRANGE', key_for.index(q.key), text_of(from), text_of(q.trim - 1), 'COUNT',
        text_of(TRIMMED_PER_CALL))
    local last = from
    for _, row in ipairs(rows) do
        local e = read_entry(row)
        last = e.c
        if not get_chunk(q, e.c) and not is_kept(q, e.c) then
            if e.c < q.pinned then
                put_mask(q, key_for.gone, e.c, '*')
            else
                forget_entry(q, e)
            end
        end
    end
    return #rows == TRIMMED_PER_CALL and last + 1 or nil
end

functions.landline_seek_time = on_queue({ 'time_ms:number', 'from:number', 'barrier:number' }, function(q, request)
    if q.detached then return respond(q, false) end

    q.used = q.now
    advance(q)
    write_back(q)

    local more = trim_entries(q, request.from)
    if more or request.barrier ~= q.barrier then
        return respond(q, false, more or q.trim, q.barrier)
    end

    if not q.retain then let_go(q) end
    drop_deliveries(q)
    if redis.call('HLEN', key_for.gone(q.key)) == 0 then q.masked = 0 end

    local first = find_entry(q, request.time_ms)
    if first then
        q.cur = first.c
        recount(q, first)
    else
        q.cur, q.unacked, q.bytes = q.next_seq, 0, 0
    end

    q.skip = 0
    q.trim = q.retain and 0 or q.cur
    q.lease = q.lease + 1
    q.barrier = q.lease + 1
    q.available = true
    q.due = q.now
    return respond(q, true)
end)

return {
    drop_deliveries = drop_deliveries,
    functions = functions,
    let_go = let_go,
}
