-- Shows messages as they lie. Nothing is carried out that is due, and nothing is written: what a lease's end would change
-- shows once it was swept.

local on_queue = require('arguments').on_queue
local MANY_CHUNKS = require('common').MANY_CHUNKS
local text_of = require('common').text_of
local key_for = require('keys')
local mask_of = require('masks').mask_of
local first_in_line = require('ordering').first_in_line
local get_key = require('ordering').get_key
local is_first = require('ordering').is_first
local offsets = require('pick').offsets
local EARLY_ACKS = require('queue').EARLY_ACKS
local PLACE = require('queue').PLACE
local RETRY = require('queue').RETRY
local as_chunk = require('queue').as_chunk
local get_chunk = require('queue').get_chunk
local get_stored_retries = require('queue').get_stored_retries
local key_of = require('queue').key_of
local read_entry = require('queue').read_entry
local each = require('sets').each
local from_marks = require('sets').from_marks
local has = require('sets').has
local pack_set = require('sets').pack_set

local concat = table.concat
local max = math.max
local min = math.min

local functions = {}

-- Entries of the index that one call looks at: about 1 ms of server time.
local PEEK_ENTRIES = 200

-- Chunks before the cursor, or at it, that have unacknowledged messages, from `from` on in their order. If there are many, it
-- returns some entries of the index instead, and where to go on.
local function passed_chunks(q, from)
    local list = {}
    if redis.call('HLEN', key_for.chunks(q.key)) > MANY_CHUNKS then
        local start = redis.call('XREVRANGE', key_for.index(q.key), text_of(from), '-', 'COUNT', '1')[1]
        local rows = redis.call('XRANGE', key_for.index(q.key), start and start[1] or '-', text_of(q.cur),
            'COUNT', text_of(PEEK_ENTRIES + 1))
        for at, row in ipairs(rows) do list[at] = read_entry(row).c end
        return list, #list > PEEK_ENTRIES and table.remove(list) or nil
    end
    for _, text in ipairs(redis.call('HKEYS', key_for.chunks(q.key))) do
        local c = tonumber(text)
        if c + 65535 >= from then list[#list + 1] = c end
    end
    table.sort(list)
    return list
end

-- What is known of a chunk's messages: index -> a standing, its time, the failures, and the lease if there is one.
local function standings(q, c, chunk)
    local known = {}
    local fields = {}
    for index = 0, chunk.n - 1 do fields[index + 1] = c + index end
    for first = 1, chunk.n, 1000 do
        local texts = get_stored_retries(q, fields, first, min(first + 999, chunk.n))
        for at, text in ipairs(texts) do
            if text then
                local failures, _, place, aux = struct.unpack(RETRY, text)
                local time = place == 'D' and aux or 0
                known[first + at - 2] = { place == 'R' and 'W' or place, time, failures }
            end
        end
    end
    for _, lease in ipairs(chunk.leases) do
        each(lease.set, function(index)
            known[index] = { 'L', lease.deadline, known[index] and known[index][3] or 0, lease }
        end)
    end
    if q.ordered and chunk.keys ~= '' then
        for index = 0, chunk.n - 1 do
            local k = not known[index] and key_of(q, chunk, index)
            if k and redis.call('ZSCORE', key_for.line(q.key, k), struct.pack(PLACE, c, index)) then
                known[index] = { 'N', 0, 0 }
            end
        end
    end
    return known
end

-- The state of a message that is waiting to be delivered depends on the earlier messages of its ordering key.
local function with_key_state(q, c, chunk, index, state)
    if state[4] and state[4].session == EARLY_ACKS then return { 'N', 0, state[3] } end

    local k = (state[1] == 'N' or state[1] == 'W') and key_of(q, chunk, index)
    local key = k and get_key(q, k)
    if not key or key.count + key.line == 0 then return state end
    if state[1] == 'N' and first_in_line(q, k) == c + index then
        if key.blocked > 0 then return { 'D', key.blocked, state[3] } end
        if is_first(q, k, key, c, index) then return { 'W', 0, state[3] } end
    end
    return { 'N', 0, state[3] }
end

local function pack_standing(state)
    local lease = state[4]
    local began = state[1] == 'L' and struct.pack('<I8I8', lease.at, lease.lease) .. string.sub(lease.session, 5) or ''
    return struct.pack('<c1I8', state[1], state[2]) .. began .. struct.pack('<I2', min(state[3], 65535))
end

-- Adds the messages of a chunk from `lo` on to the answer. `fresh` is the first index that the cursor has not passed. Answers
-- false, and the message where to go on, when the budget has ended.
local function show(q, look, c, chunk, lo, fresh, known)
    local mask = fresh < chunk.n and mask_of(q, c)
    local marks, details, first, last = {}, {}, nil, nil
    local ends = offsets(q, chunk, 0, chunk.n - 1)
    if not ends then return true end
    local stop
    for index = lo, chunk.n - 1 do
        local state = known[index]
        if not state and index >= fresh and not (mask and has(mask, index)) then state = { 'W', 0, 0 } end
        if state then
            -- What lies between the first and the last is read along.
            local bytes = ends[index] - ends[(first or index) - 1]
            if look.left == 0 or (look.any and look.bytes + bytes > look.max_bytes) then
                stop = index
                break
            end
            first, last = first or index, index
            marks[index] = true
            look.left, look.any, look.span = look.left - 1, true, bytes
            state = with_key_state(q, c, chunk, index, state)
            details[#details + 1] = pack_standing(state)
        end
    end
    if first then
        look.bytes = look.bytes + look.span
        local set = from_marks(marks, first, last)
        local from, to = ends[first - 1], ends[last]
        look.chunks[#look.chunks + 1] = struct.pack('<I8c8I2I8I8I1I4I4I2', c, chunk.payload, chunk.n, chunk.ms, chunk.id,
            chunk.flags,
            from, to, #details) .. pack_set(set) .. concat(details)
    end
    if stop then return false, c + stop end
    return true
end

local function peek_passed(q, look, from)
    local list, more = passed_chunks(q, from)
    for _, c in ipairs(list) do
        local chunk = get_chunk(q, c)
        if chunk and c + chunk.n > from then
            if look.left == 0 then return c end
            local fresh = c == q.cur and q.skip or chunk.n
            local done, at = show(q, look, c, chunk, max(from - c, 0), fresh, standings(q, c, chunk))
            if not done then return at end
        end
        q.chunks[c] = nil
    end
    return more
end

local function peek_fresh(q, look, from)
    local at = max(from, q.cur)
    -- A place within an entry lies behind the entry's id.
    local start = redis.call('XREVRANGE', key_for.index(q.key), text_of(at), '-', 'COUNT', '1')
    if start[1] then
        local e = read_entry(start[1])
        if e.c + e.n > at and e.c >= q.cur then at = e.c end
    end
    local rows = redis.call('XRANGE', key_for.index(q.key), text_of(at), '+', 'COUNT', text_of(PEEK_ENTRIES))
    for _, row in ipairs(rows) do
        local e = read_entry(row)
        -- The one under the cursor was shown as a chunk if any of it was given.
        if not (e.c == q.cur and q.skip > 0) then
            if look.left == 0 then return e.c end
            local done, stop = show(q, look, e.c, as_chunk(e), max(from - e.c, 0), 0, {})
            if not done then return stop end
        end
        at = e.c + e.n
    end
    return #rows == PEEK_ENTRIES and at or nil
end

functions.landline_peek = on_queue({ 'from:number', 'max_messages:number', 'max_bytes:number' }, function(q, request)
    local look = { left = request.max_messages, max_bytes = request.max_bytes, bytes = 0, span = 0, chunks = {} }
    local next_at = not q.detached and (peek_passed(q, look, request.from) or peek_fresh(q, look, request.from))
    return { next_at or false, look.chunks }
end)

return { functions = functions, standings = standings }
