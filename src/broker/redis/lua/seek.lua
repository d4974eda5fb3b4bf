-- Seeks.

local on_queue = require('arguments').on_queue
local text_of = require('common').text_of
local freshness = require('expiry').freshness
local key_for = require('keys')
local drop_lines = require('lines').drop_lines
local mask_of = require('masks').mask_of
local put_mask = require('masks').put_mask
local unmasked = require('masks').unmasked
local respond = require('notify').respond
local write_back = require('notify').write_back
local standings = require('peek').standings
local supersede_seeks = require('pins').supersede_seeks
local end_lease = require('queue').end_lease
local find_entry = require('queue').find_entry
local flush_chunks = require('queue').flush_chunks
local forget_details = require('queue').forget_details
local get_chunk = require('queue').get_chunk
local read_entry = require('queue').read_entry
local from_marks = require('sets').from_marks
local pack_set = require('sets').pack_set
local advance = require('time').advance
local forget_entry = require('time').forget_entry
local is_kept = require('time').is_kept
local unsorted_until = require('unsorted').unsorted_until

local floor = math.floor
local max = math.max

local functions = {}

local DELIVERY_KEYS = {
    key_for.chunks, key_for.deadlines, key_for.retries, key_for.ready, key_for.delayed, key_for.woken, key_for.dead_letters,
    key_for.free_keys, key_for.blocked_keys, key_for.settled_leases, key_for.settled_times, key_for.set_aside,
}

-- Ends every delivery and forgets what was remembered of single messages.
local function drop_deliveries(q)
    flush_chunks(q)
    for _, text in ipairs(redis.call('ZRANGE', key_for.deadlines(q.key), '0', '-1')) do
        local c = tonumber(text)
        for _, lease in ipairs((get_chunk(q, c) or { leases = {} }).leases) do end_lease(q, c, lease, lease.set) end
    end
    for _, key in ipairs(DELIVERY_KEYS) do redis.call('UNLINK', key(q.key)) end
    redis.call('HDEL', q.key, 'du', 'dk', 'dm')
    q.chunks = {}
    forget_details(q)
    drop_lines(q)
end

-- Masks the acknowledged messages of a started chunk, so that no seek restores them. Returns the number of messages examined.
local function mask_acknowledged(q, c)
    local chunk = get_chunk(q, c)
    if not chunk or chunk.unacked == chunk.n then return 1 end

    local known = standings(q, c, chunk)
    local is_fresh = freshness(q, { c = c, n = chunk.n })
    local acknowledged = {}
    for index = 0, chunk.n - 1 do acknowledged[index] = not (known[index] or is_fresh(index)) or nil end

    if next(acknowledged) then put_mask(q, key_for.gone, c, pack_set(from_marks(acknowledged, 0, chunk.n - 1))) end
    return chunk.n
end

-- Counts the messages and bytes from entry `first` on that are unacknowledged after the move.
local function recount(q, first)
    q.unacked, q.bytes = 0, 0
    local from = first.c
    local border = max(q.gaps_before, q.masked + 1)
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
    if from >= q.retained_from then return nil end
    local rows = redis.call('XRANGE', key_for.index(q.key), text_of(from), text_of(q.retained_from - 1), 'COUNT',
        text_of(TRIMMED_PER_CALL))
    local last = from
    for _, row in ipairs(rows) do
        local e = read_entry(row)
        last = e.c
        if not get_chunk(q, e.c) and not is_kept(q, e.c) then
            if e.c < q.pinned_before then
                put_mask(q, key_for.gone, e.c, '*')
            else
                forget_entry(q, e)
            end
        end
    end
    return #rows == TRIMMED_PER_CALL and last + 1 or nil
end

-- What a seek examines in one call. This covers the messages that consumers usually have outstanding.
local MAX_ENTRIES, MAX_MESSAGES = 2000, 5000

-- Prepares a seek to the entry `first`. Returns false if that, or `recount`, is too much for one call.
local function prepare_rewind(q, first)
    local last = max(q.gaps_before, q.masked, q.retain and 0 or q.cur)
    local rows = redis.call('XRANGE', key_for.index(q.key), text_of(first.c), text_of(last), 'COUNT', text_of(MAX_ENTRIES))
    if #rows == MAX_ENTRIES then return false end
    if q.retain then return true end

    local examined = 0
    for _, row in ipairs(rows) do
        examined = examined + mask_acknowledged(q, read_entry(row).c)
        if examined > MAX_MESSAGES then return false end
    end
    return true
end

functions.landline_seek_time = on_queue({ 'time_ms:number', 'from:number', 'barrier:number' }, function(q, request)
    if q.detached then return respond(q, false, 'done') end

    q.used = q.now
    advance(q)
    write_back(q)

    local more = trim_entries(q, request.from)
    if more or request.barrier ~= q.barrier then
        return respond(q, false, 'continue', more or q.retained_from, q.barrier)
    end

    if request.time_ms <= unsorted_until(q) then return respond(q, false, 'needs_plan') end

    local first = find_entry(q, request.time_ms)
    if first and not prepare_rewind(q, first) then return respond(q, false, 'needs_plan') end

    supersede_seeks(q, nil, 0)
    drop_deliveries(q)
    if redis.call('HLEN', key_for.gone(q.key)) == 0 then q.masked = 0 end

    if first then
        q.cur = first.c
        recount(q, first)
    else
        q.cur, q.unacked, q.bytes = q.next_seq, 0, 0
    end

    q.skip = 0
    q.retained_from = q.retain and 0 or q.cur
    q.lease = q.lease + 1
    q.barrier = q.lease + 1
    q.available = true
    q.due = q.now
    return respond(q, true, 'done')
end)

return {
    drop_deliveries = drop_deliveries,
    functions = functions,
    mask_acknowledged = mask_acknowledged,
}
