-- Records the chosen messages as a lease, and encodes them for the node.

local text_of = require('common').text_of
local payloads = require('payloads')
local PARKED_PER_CALL = require('pick').PARKED_PER_CALL
local by = require('queue').by
local SET = require('sets').SET
local each = require('sets').each
local from_marks = require('sets').from_marks
local values_of = require('sets').values_of

local ceil = math.ceil
local concat = table.concat
local max = math.max

-- Payloads up to so many bytes together, of so many chunks, are given along: copying more through Lua costs more than a call.
local INLINE_BYTES = 16384
local INLINE_CHUNKS = 20
-- Of a chunk up to this size the caller reads the whole, and keeps it until all its messages are leased: what it would be spared
-- at first it would read in several parts later.
local WHOLE_BYTES = 262144
-- Set in the flags of an answer: only the leased messages of the chunk are given along; what is wanted of it is given along.
local PICKED = 128
local GIVEN = 64
-- `LeasedChunk` in calls/lease.rs.
local LEASED_CHUNK = '<I8c8I2I8I8I1I4I4I2' .. SET

-- Where few messages between others are leased, as the messages of a key are, only theirs are given along: notes the runs of
-- the data that they are, and as their table where each ends in what is given.
local function pick_out(part)
    local ends, first = part.ends, max(part.lo - 1, 0)
    local runs, table_of, bytes = {}, {}, 0
    each(part, function(index)
        local start = index > 0 and struct.unpack('<I4', ends, (index - 1 - first) * 4 + 1) or 0
        local stop = struct.unpack('<I4', ends, (index - first) * 4 + 1)
        if runs[#runs] == start then
            runs[#runs] = stop
        else
            runs[#runs + 1] = start
            runs[#runs + 1] = stop
        end
        bytes = bytes + stop - start
        table_of[#table_of + 1] = struct.pack('<I4', bytes)
    end)
    if bytes * 2 > part.to - part.from then return end
    part.runs, part.ends = runs, concat(table_of)
    part.size = #part.ends + bytes
end

local function by_sequence(a, b)
    return a.chunk.c < b.chunk.c
end

-- Writes what was picked into the chunks, as one lease. Each part then serves as the set of its messages.
local function add_leases(q, pick)
    q.lease = q.lease + 1
    q.out = q.out + pick.count
    pick.lease = q.lease
    by(q, pick.deadline)

    local parts = pick.parts
    -- Keys are picked in any order, but one key's messages must leave in theirs.
    if q.ordered then table.sort(parts, by_sequence) end
    for at = 1, #parts do
        local part = parts[at]
        local chunk = part.chunk
        if part.marks then part.bm = from_marks(part.marks, part.lo, part.hi).bm end

        chunk.leases[#chunk.leases + 1] = { lease = q.lease, session = pick.session, at = q.now, deadline = pick.deadline,
            redelivered = part.retried, set = part }
        chunk.part, chunk.dirty = nil, true
    end
end

-- Finds out which bytes of a large chunk hold the messages.
local function find_bytes(q, part)
    local chunk = part.chunk
    local ends = redis.call('GETRANGE', payloads.key(q, chunk), text_of(max(part.lo - 1, 0) * 4),
        text_of(part.hi * 4 + 3))
    local size = #ends
    if size ~= (part.hi - max(part.lo - 1, 0) + 1) * 4 then return end
    local from, to = part.lo > 0 and struct.unpack('<I4', ends) or 0, struct.unpack('<I4', ends, size - 3)
    if to == 0 then return end
    part.ends, part.from, part.to, part.size = ends, from, to, size + to - from
    if part.bm and chunk.flags % 2 == 0 then pick_out(part) end
end

-- Adds what a node reads of a chunk to the values: the payload, or of its tables and data what the leased messages take.
-- Answers whether it is there.
local function add_payload(q, part, values, body)
    local chunk, ends = part.chunk, part.ends
    local at = #values
    if not ends then
        local payload = body or redis.call('GET', payloads.key(q, chunk))
        if payload then values[at + 1] = payload end
        return payload
    end
    local name = payloads.key(q, chunk)
    local head = chunk.n * 4
    if part.runs then
        local texts = {}
        for run = 1, #part.runs, 2 do
            texts[#texts + 1] = redis.call('GETRANGE', name, text_of(head + part.runs[run]),
                text_of(head + part.runs[run + 1] - 1))
        end
        values[at + 1], values[at + 2] = ends, concat(texts)
        return true
    end
    local gaps = chunk.flags % 2 == 1
        and redis.call('GETRANGE', name, text_of(head + part.lo * 2), text_of(head + part.hi * 2 + 1))
    if gaps then head = head + chunk.n * 2 end
    values[at + 1] = ends
    if gaps then values[at + 2] = gaps end
    values[#values + 1] = redis.call('GETRANGE', name, text_of(head + part.from), text_of(head + part.to - 1))
    return true
end

-- What one session got: about the lease, its chunks, and what was read of them. The payloads of whole chunks are given along
-- where they are small and the session is the only one of the call, which spares the node another one. What would have to be
-- picked out of much else is given in any case. `body` is the payload of the only chunk, if the caller has read it.
local function encode_share(q, pick, only, body)
    local parts, room = pick.parts or {}, INLINE_BYTES
    -- The payloads follow the descriptions, which take these places. The nils make room for one of each.
    local count = #parts
    local answer = { '', nil, nil }
    for at = 1, count do answer[at + 1] = '' end

    for at = 1, count do
        local part = parts[at]
        local chunk = part.chunk
        if chunk.bytes > WHOLE_BYTES and part.hi - part.lo + 1 < chunk.n then find_bytes(q, part) end

        local size = part.size or chunk.bytes
        local alone = only and (part.ends or part.count == chunk.n)
        local given = (alone or part.runs) and at <= INLINE_CHUNKS and size <= room and add_payload(q, part, answer, body)
        if given then room = room - size end

        local flags = chunk.flags + (given and GIVEN or 0) + (given and part.runs and PICKED or 0)
        local failures = part.failures and concat(part.failures) or ''
        answer[at + 1] = struct.pack(LEASED_CHUNK, chunk.c, chunk.payload, chunk.n, chunk.ms, chunk.id, flags, part.from or 0,
            part.to or 0, #failures, values_of(part)) .. failures
    end

    -- calls/lease.rs names these flags.
    local flags = (pick.parked >= PARKED_PER_CALL and 1 or 0) + (pick.drained and 2 or 0) + (q.once and 4 or 0)
        + (pick.skipped and 8 or 0)
    answer[1] = struct.pack('<I8I8I4I1I8I2', pick.lease or 0, pick.deadline, q.max_attempts, flags, ceil(pick.bytes), count)
    return answer
end

return { add_leases = add_leases, encode_share = encode_share }
