-- Rewrites a payload without its acknowledged messages. They keep their place in the offset table with a length of zero, so the
-- index, leases and ack IDs are unaffected. A trailer marks the payload as compacted and says how many messages it kept.

local on_queue = require('arguments').on_queue
local text_of = require('common').text_of
local key_for = require('keys')
local standings = require('peek').standings
local offsets = require('pick').offsets
local get_chunk = require('queue').get_chunk

local concat = table.concat
local max = math.max

local functions = {}

local TRAILER = '<I2'
-- A rewrite must free half of the payload, and at least this many bytes.
local MIN_SAVING = 1024
-- Limits one call to a few milliseconds. A unit of work is one message examined, or `BYTES_PER_UNIT` copied.
local WORK_PER_CALL, BYTES_PER_UNIT = 1000, 1024

-- Returns the new offset table, the byte ranges to keep as start, end, start, end..., their size, and the messages in them.
local function plan(chunk, ends, unacked)
    local new_ends, ranges, size, count = {}, {}, 0, 0
    for index = 0, chunk.n - 1 do
        local start, stop = ends[index - 1], ends[index]
        if unacked[index] and stop > start then
            if ranges[#ranges] == start then
                ranges[#ranges] = stop
            else
                ranges[#ranges + 1] = start
                ranges[#ranges + 1] = stop
            end
            size, count = size + stop - start, count + 1
        end
        new_ends[index + 1] = struct.pack('<I4', size)
    end
    return concat(new_ends), ranges, size, count
end

-- Returns the work done.
local function compact_chunk(q, c)
    local chunk = c < q.cur and get_chunk(q, c)
    local last = chunk and offsets(q, chunk, chunk.n - 1, chunk.n - 1)
    if not last then return 1 end
    local key, old_size, trailer = key_for.payload(q.key, chunk.payload), last[chunk.n - 1], struct.pack(TRAILER, chunk.unacked)
    local has_id_table = chunk.flags % 2 == 1
    local data = chunk.n * (has_id_table and 6 or 4)
    if old_size <= MIN_SAVING then return 5 end
    if redis.call('GETRANGE', key, text_of(data + old_size), text_of(data + old_size + 1)) == trailer then return 5 end

    local new_ends, ranges, size, count = plan(chunk, offsets(q, chunk, 0, chunk.n - 1), standings(q, c, chunk))
    -- Discard nothing unless every unacknowledged message is accounted for.
    if count ~= chunk.unacked or old_size - size < max(size, MIN_SAVING) then return chunk.n end
    local parts = { new_ends, has_id_table and redis.call('GETRANGE', key, text_of(chunk.n * 4), text_of(data - 1)) or '' }
    for at = 1, #ranges, 2 do
        parts[#parts + 1] = redis.call('GETRANGE', key, text_of(data + ranges[at]), text_of(data + ranges[at + 1] - 1))
    end
    parts[#parts + 1] = trailer
    redis.call('SET', key, concat(parts))
    return chunk.n + size / BYTES_PER_UNIT
end

functions.landline_compact = on_queue({ 'chunks:list' }, function(q, request)
    -- Acknowledged messages are still needed if they are retained, and during a seek or snapshot.
    if q.retain or q.pinned > 0 then return { #request.chunks } end

    local work, handled = 0, 0
    while handled < #request.chunks and work < WORK_PER_CALL do
        handled = handled + 1
        work = work + compact_chunk(q, tonumber(request.chunks[handled]))
    end
    return { handled }
end)

return { functions = functions }
