-- Expiry by delivery time. Only a node can read those times, so it asks what a queue holds and then names what to discard.

local on_queue = require('arguments').on_queue
local text_of = require('common').text_of
local key_for = require('keys')
local add_mask = require('masks').add_mask
local gone_of = require('masks').gone_of
local mask_of = require('masks').mask_of
local unmasked = require('masks').unmasked
local respond = require('notify').respond
local write_back = require('notify').write_back
local get_key = require('ordering').get_key
local keys_settled = require('ordering').keys_settled
local leave_line = require('ordering').leave_line
local standings = require('peek').standings
local running_plan = require('pins').running_plan
local PLACE = require('queue').PLACE
local drop = require('queue').drop
local end_leases = require('queue').end_leases
local find_entry = require('queue').find_entry
local forget_retry = require('queue').forget_retry
local get_chunk = require('queue').get_chunk
local key_of = require('queue').key_of
local live_retry = require('queue').live_retry
local read_entry = require('queue').read_entry
local each = require('sets').each
local from_marks = require('sets').from_marks
local has = require('sets').has
local join = require('sets').join
local pack_set = require('sets').pack_set
local size_of = require('sets').size_of
local advance = require('time').advance
local forget_entry = require('time').forget_entry
local is_kept = require('time').is_kept
local withdraw = require('time').withdraw

local functions = {}

local ENTRIES_PER_CALL = 32
local MESSAGES_PER_CALL = 1000

-- Returns a function that tells whether a message of an entry is unacknowledged and has not been reached by the cursor.
local function freshness(q, e)
    local first = 0
    if e.c < q.cur + q.skip then first = e.c == q.cur and get_chunk(q, e.c) and q.skip or e.n end

    local mask = mask_of(q, e.c)
    return function(index) return index >= first and not (mask and has(mask, index)) end
end

-- Whether the key of a message that is in its line waits for a delivery time.
local function is_waiting(q, chunk, index)
    local k = key_of(q, chunk, index)
    local key = k and get_key(q, k)
    return key and key.deferred and key.blocked > q.now or false
end

-- An entry's unacknowledged and retained messages, and whether the queue, a seek or a snapshot needs the entry at all.
local function held_of(q, e, with_deferred)
    local chunk = get_chunk(q, e.c)
    local known = chunk and standings(q, e.c, chunk) or {}
    local is_fresh = freshness(q, e)
    local retains = q.retain and (e.c >= q.retained_from or chunk or is_kept(q, e.c))
    local gone = gone_of(q, e.c)

    local held = {}
    for index = 0, e.n - 1 do
        local state = known[index]
        local is_deferred = state and state[1] == 'D' and state[2] > q.now and state[3] == 0
        local is_retained = retains and not (gone and has(gone, index))
        local is_unacked = state ~= nil or is_fresh(index)
        if (is_unacked or is_retained) and (with_deferred or not is_deferred) then
            held[#held + 1] = index
            held[#held + 1] = is_unacked
            held[#held + 1] = state ~= nil and state[1] == 'N' and is_waiting(q, chunk, index)
        end
    end
    return held, #held > 0 or chunk ~= nil or e.c < q.pinned_before
end

functions.landline_held = on_queue({
    'from:number',
    'from_ms:number',
    'before_ms:number',
    'with_deferred:boolean',
}, function(q, request)
    local from = request.from
    if from == 0 and request.from_ms > 0 then
        local first = find_entry(q, request.from_ms)
        from = first and first.c or q.next_seq
    end

    local rows = redis.call('XRANGE', key_for.index(q.key), text_of(from), '+', 'COUNT', text_of(ENTRIES_PER_CALL))
    local entries = {}
    local messages = 0
    for _, row in ipairs(rows) do
        local e = read_entry(row)
        if e.ms >= request.before_ms or messages >= MESSAGES_PER_CALL then break end

        local held, is_needed = held_of(q, e, request.with_deferred)
        entries[#entries + 1] = row
        entries[#entries + 1] = is_needed
        entries[#entries + 1] = held
        messages = messages + e.n
    end
    return { entries }
end)

-- Takes a message that the cursor has passed out of the place where it waits, and returns whether there was one.
local function end_wait(q, c, chunk, index)
    local retry = live_retry(q, c + index)
    if retry then
        withdraw(q, chunk, c, index, retry)
        forget_retry(q, c + index)
        return retry.place ~= 'L'
    end

    local k = key_of(q, chunk, index)
    local is_parked = k and redis.call('ZSCORE', key_for.line(q.key, k), struct.pack(PLACE, c, index))
    if is_parked then leave_line(q, k, c, index) end
    return is_parked
end

local function discard(q, e, set)
    local gone = gone_of(q, e.c)
    if unmasked(e, gone and join(gone, set) or set) == 0 then return forget_entry(q, e) end

    local chunk = get_chunk(q, e.c)
    local is_fresh = freshness(q, e)
    local count = 0
    for _, lease in ipairs(chunk and end_leases(q, chunk, nil, set, true) or {}) do
        keys_settled(q, e.c, chunk, lease.set)
        count = count + size_of(lease.set)
    end
    each(set, function(index)
        if is_fresh(index) or (chunk and end_wait(q, e.c, chunk, index)) then count = count + 1 end
    end)

    drop(q, chunk or { unacked = unmasked(e, mask_of(q, e.c)), n = e.n, bytes = e.bytes }, count)
    if q.retain or not chunk or e.c >= q.cur then add_mask(q, key_for.gone, e.c, pack_set(set)) end
end

functions.landline_discard = on_queue({ 'sequences:list' }, function(q, request)
    advance(q)
    write_back(q)

    -- The seek's new index may refer to these payloads. The next search finds the messages again.
    if running_plan(q) then return respond(q, false) end

    local entries = {}
    local e
    for _, text in ipairs(request.sequences) do
        local sequence = tonumber(text)
        if not e or sequence >= e.c + e.n then
            local row = redis.call('XREVRANGE', key_for.index(q.key), text, '-', 'COUNT', '1')[1]
            e = row and read_entry(row)
            entries[#entries + 1] = e and { entry = e, marks = {} }
        end
        if e and sequence < e.c + e.n then entries[#entries].marks[sequence - e.c] = true end
    end

    for _, found in ipairs(entries) do
        if next(found.marks) then discard(q, found.entry, from_marks(found.marks, 0, found.entry.n - 1)) end
    end
    return respond(q, true)
end)

return { freshness = freshness, functions = functions }
