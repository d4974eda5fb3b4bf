-- Rewrites a payload without its acknowledged messages. They keep their place in the offset table with a length of zero, so the
-- index, leases and ack IDs are unaffected. A trailer marks the payload as compacted and says how many messages it kept.
-- A shared payload keeps the messages that any of its holders needs. A queue that retains acknowledged messages needs them until
-- they are discarded.

local on_queue = require('arguments').on_queue
local text_of = require('common').text_of
local gone_of = require('masks').gone_of
local unmasked = require('masks').unmasked
local payloads = require('payloads')
local standings = require('peek').standings
local offsets = require('pick').offsets
local get_chunk = require('queue').get_chunk
local each = require('sets').each
local from_marks = require('sets').from_marks
local has = require('sets').has
local join = require('sets').join
local pack_set = require('sets').pack_set
local size_of = require('sets').size_of
local unpack_set = require('sets').unpack_set

local concat = table.concat
local max = math.max

local functions = {}

local TRAILER = '<I2'
-- A rewrite must free half of the payload, and at least this many bytes.
local MIN_SAVING = 1024
-- Limits one call to a few milliseconds. A unit of work is one message examined, or `BYTES_PER_UNIT` copied.
local WORK_PER_CALL, BYTES_PER_UNIT = 1000, 1024

-- Returns the new offset table, the byte ranges to keep as start, end, start, end..., their size, and the messages in them.
local function plan(chunk, ends, needed)
    local new_ends, ranges, size, count = {}, {}, 0, 0
    for index = 0, chunk.n - 1 do
        local start, stop = ends[index - 1], ends[index]
        if needed[index] and stop > start then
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

local function is_worthwhile(old_size, size)
    return old_size - size >= max(size, MIN_SAVING)
end

local function includes_all(needs)
    for _, need in ipairs(needs) do
        if need == payloads.ALL then return true end
    end
    return false
end

-- Returns the marks of the messages in a set and in some packed sets.
local function union(set, needs)
    for _, need in ipairs(needs) do set = join(set, (unpack_set(need, 1))) end

    local marks = {}
    each(set, function(index) marks[index] = true end)
    return marks
end

-- `data` is the position of the first message. Returns the bytes copied, which is 0 if that would save too little.
local function rewrite(key, chunk, data, ends, needed)
    local new_ends, ranges, size, count = plan(chunk, ends, needed)
    if not is_worthwhile(ends[chunk.n - 1], size) then return 0 end

    local id_table = data > chunk.n * 4 and redis.call('GETRANGE', key, text_of(chunk.n * 4), text_of(data - 1)) or ''
    local parts = { new_ends, id_table }
    for at = 1, #ranges, 2 do
        parts[#parts + 1] = redis.call('GETRANGE', key, text_of(data + ranges[at]), text_of(data + ranges[at + 1] - 1))
    end
    parts[#parts + 1] = struct.pack(TRAILER, count)

    redis.call('SET', key, concat(parts))
    return size
end

-- Returns the work done, and whether the chunk has to wait for the acks of another queue.
local function compact_chunk(q, c)
    local chunk = c < q.cur and get_chunk(q, c)
    local gone = chunk and q.retain and gone_of(q, c)
    if not chunk or (q.retain and not gone) then return 1 end

    local last = offsets(q, chunk, chunk.n - 1, chunk.n - 1)
    if not last then return 1 end

    local key = payloads.key(q, chunk)
    local old_size = last[chunk.n - 1]
    local data = chunk.n * (chunk.flags % 2 == 1 and 6 or 4)
    if old_size <= MIN_SAVING then return 5 end

    local needed_count = gone and unmasked(chunk, gone) or chunk.unacked
    local trailer = redis.call('GETRANGE', key, text_of(data + old_size), text_of(data + old_size + 1))
    if trailer == struct.pack(TRAILER, needed_count) then return 5 end

    local others, declared = payloads.read_needs(q, chunk)
    if not others then return 5 end

    local is_blocked = includes_all(others)
    local is_declared = declared ~= payloads.ALL and size_of((unpack_set(declared, 1))) == needed_count
    if is_declared and is_blocked then return 5 + #others, true end

    local work = chunk.n + #others
    local ends = offsets(q, chunk, 0, chunk.n - 1)
    local needed = standings(q, c, chunk)
    if gone then
        for index = 0, chunk.n - 1 do needed[index] = needed[index] or not has(gone, index) or nil end
    end

    local _, _, own_size, count = plan(chunk, ends, needed)
    -- Discard nothing unless every needed message is accounted for.
    if count ~= needed_count or not is_worthwhile(old_size, own_size) then return work end

    local own = from_marks(needed, 0, chunk.n - 1)
    if #others > 0 and not is_declared then payloads.declare_need(q, chunk, pack_set(own)) end
    if is_blocked then return work, true end

    return work + rewrite(key, chunk, data, ends, union(own, others)) / BYTES_PER_UNIT
end

functions.landline_compact = on_queue({ 'chunks:list' }, function(q, request)
    -- Acknowledged messages are still needed during a seek or snapshot.
    if q.pinned_before > 0 then return { #request.chunks, false } end

    local work, handled, is_blocked = 0, 0, false
    while handled < #request.chunks and work < WORK_PER_CALL do
        handled = handled + 1
        local done, waits = compact_chunk(q, tonumber(request.chunks[handled]))
        work = work + done
        is_blocked = waits or is_blocked
    end
    return { handled, is_blocked }
end)

return { functions = functions }
