-- Export and import for backups.

local complete = require('append').complete
local enqueue = require('append').enqueue
local read_part = require('append').read_part
local on_key = require('arguments').on_key
local on_queue = require('arguments').on_queue
local bulk = require('common').bulk
local text_of = require('common').text_of
local key_for = require('keys')
local gone_of = require('masks').gone_of
local mask_of = require('masks').mask_of
local put_mask = require('masks').put_mask
local read_mask = require('masks').read_mask
local unmasked = require('masks').unmasked
local finish = require('notify').finish
local get_key = require('ordering').get_key
local key_changed = require('ordering').key_changed
local to_line = require('ordering').to_line
local payloads = require('payloads')
local standings = require('peek').standings
local PLACE = require('queue').PLACE
local as_chunk = require('queue').as_chunk
local drop = require('queue').drop
local get_chunk = require('queue').get_chunk
local get_retry = require('queue').get_retry
local key_of = require('queue').key_of
local make_ready = require('queue').make_ready
local need_retry = require('queue').need_retry
local read_entry = require('queue').read_entry
local has = require('sets').has
local size_of = require('sets').size_of
local is_kept = require('time').is_kept
local withdraw = require('time').withdraw
local read_topic = require('topic').read_topic
local write_topic = require('topic').write_topic

local concat = table.concat
local max = math.max

local functions = {}

-- Index in the chunk, failures, failures under a dead-letter policy, 1 for a dead letter.
local ATTEMPTS = '<I2I2I2I1'
-- Limits one call to a few milliseconds.
local PASSED_PER_CALL = 1000

-- Returns a letter per message (Unacknowledged, Acknowledged and retained, or '-'), then the attempts of those that have any.
local function entry_state(q, c, count)
    local chunk, mask = get_chunk(q, c), mask_of(q, c)
    local acked = q.retain and (chunk or c >= q.retained_from or is_kept(q, c)) and 'A' or '-'
    local fresh = count
    if c > q.cur or (c == q.cur and (chunk or q.skip == 0)) then fresh = c == q.cur and q.skip or 0 end
    if not chunk and not mask then return string.rep(fresh == 0 and 'U' or acked, count), '' end

    local gone = mask and gone_of(q, c)
    local known, letters, attempts = chunk and standings(q, c, chunk) or {}, {}, {}
    for index = 0, count - 1 do
        local unacked = known[index] or (index >= fresh and not (mask and has(mask, index)))
        letters[index + 1] = unacked and 'U' or gone and has(gone, index) and '-' or acked
        local retry = known[index] and known[index][3] > 0 and get_retry(q, c + index)
        if retry then
            attempts[#attempts + 1] = struct.pack(ATTEMPTS, index, retry.failures, retry.counted, retry.place == 'X' and 1 or 0)
        end
    end
    return concat(letters), concat(attempts)
end

functions.landline_export_states = on_queue({ { 'entries', 'sequence:number', 'count:number' } }, function(q, request)
    local states = {}
    for at, entry in ipairs(request.entries) do
        states[2 * at - 1], states[2 * at] = entry_state(q, entry.sequence, entry.count)
    end
    return { states }
end)

functions.landline_import_chunks = on_queue({
    { 'chunks', 'first_id:number', 'publish_ms:number', 'description', 'acked:optional' },
}, function(q, request)
    local first = q.next_seq
    for _, chunk in ipairs(request.chunks) do
        local c = q.next_seq
        local e = read_part(chunk.description)
        complete(e, chunk.first_id, chunk.publish_ms)
        if not q.ordered then e.keys = '' end
        payloads.merge(q, e)
        enqueue(q, e)
        if chunk.acked then
            local count = size_of(read_mask(chunk.acked))
            drop(q, as_chunk(e), count)
            if count == e.n and q.cur == c then q.cur = q.next_seq else put_mask(q, key_for.set_aside, c, chunk.acked) end
        end
    end
    finish(q, false)
    return { first }
end)

-- Moves the cursor past an entry. Its messages wait for delivery as released ones do.
local function pass_entry(q, e)
    local chunk, mask = as_chunk(e), mask_of(q, e.c)
    q.cur = e.c + e.n
    chunk.unacked, chunk.dirty = unmasked(e, mask), true
    if chunk.unacked == 0 then return end
    q.chunks[e.c] = chunk
    for index = 0, e.n - 1 do
        if not (mask and has(mask, index)) then
            local k = key_of(q, chunk, index)
            if k then
                local key = get_key(q, k)
                to_line(q, k, key, e.c, index)
                key_changed(q, k, key)
            else
                make_ready(q, e.c, index, false)
            end
        end
    end
end

local function set_attempts(q, c, index, failures, counted, dead)
    local chunk = get_chunk(q, c)
    if not chunk then return end -- expired
    local retry = need_retry(q, c, index)
    retry.failures, retry.counted = failures, counted
    if key_of(q, chunk, index) then retry.place = 'N' end
    if dead then
        withdraw(q, chunk, c, index, retry)
        retry.place = 'X'
        redis.call('ZADD', key_for.dead_letters(q.key), '0', struct.pack(PLACE, c, index))
    end
end

functions.landline_import_attempts = on_queue({
    'first_sequence:number',
    { 'messages', 'offset:number', 'index:number', 'failures:number', 'counted:number', 'dead:boolean' },
}, function(q, request)
    local last = request.first_sequence + request.messages[#request.messages].offset
    local stop = q.cur + PASSED_PER_CALL
    if last >= q.next_seq then return redis.error_reply('ERR restored messages have been lost') end
    while q.cur <= last and q.cur < stop do
        local row = redis.call('XRANGE', key_for.index(q.key), text_of(q.cur), '+', 'COUNT', '1')[1]
        if row then pass_entry(q, read_entry(row)) else q.cur = q.next_seq end
    end
    if q.cur > last then
        for _, message in ipairs(request.messages) do
            set_attempts(q, request.first_sequence + message.offset, message.index, message.failures, message.counted,
                message.dead)
        end
    end
    finish(q, false)
    return { q.cur <= last }
end)

functions.landline_import_topic = on_key({
    'last_id:number',
    'last_ms:number',
    'retained_from_ms:number',
    'snapshots:list',
}, function(topic, request)
    local t, err = read_topic(topic, request.header)
    if not t then return err end

    t.last_id = request.last_id
    t.last_ms = max(t.last_ms, request.last_ms)
    t.since = request.retained_from_ms or t.since
    bulk('HSET', key_for.snapshots(topic), request.snapshots)
    write_topic(t)
end)

return { functions = functions }
