-- Dead letters that wait to be forwarded.

local on_queue = require('arguments').on_queue
local bulk = require('common').bulk
local text_of = require('common').text_of
local key_for = require('keys')
local acknowledge_in_plan = require('new_index').acknowledge_in_plan
local respond = require('notify').respond
local get_key = require('ordering').get_key
local key_changed = require('ordering').key_changed
local to_line = require('ordering').to_line
local offsets = require('pick').offsets
local PLACE = require('queue').PLACE
local by = require('queue').by
local drop = require('queue').drop
local forget_retry = require('queue').forget_retry
local get_chunk = require('queue').get_chunk
local key_of = require('queue').key_of
local live_retry = require('queue').live_retry
local load_places = require('queue').load_places
local make_ready = require('queue').make_ready
local remember = require('removal').remember
local advance = require('time').advance

local functions = {}

local function put_back_dead(q, places)
    for _, place in ipairs(places) do
        local c, index = struct.unpack(PLACE, place)
        local chunk = get_chunk(q, c)
        local retry = live_retry(q, c + index)
        if chunk and retry and retry.place == 'X' then
            local k = key_of(q, chunk, index)
            if k then
                retry.place, retry.dirty = 'N', true
                local key = get_key(q, k)
                to_line(q, k, key, c, index)
                key_changed(q, k, key)
            else
                make_ready(q, c, index, false)
            end
        end
    end
    bulk('ZREM', key_for.dead_letters(q.key), places)
end

functions.landline_take_dead = on_queue({
    'max_messages:number',
    'hold_ms:number',
    'max_bytes:number',
}, function(q, request)
    advance(q)

    local letters = {}
    local places = redis.call('ZRANGEBYSCORE', key_for.dead_letters(q.key), '-inf', '0', 'LIMIT', '0',
        text_of(request.max_messages))
    local until_ms = q.now + request.hold_ms
    local bytes_left = request.max_bytes
    load_places(q, places)
    for _, place in ipairs(places) do
        if bytes_left <= 0 then break end
        local c, index = struct.unpack(PLACE, place)
        local chunk = get_chunk(q, c)
        local retry = live_retry(q, c + index)
        if chunk and retry and retry.place == 'X' then
            q.lease = q.lease + 1
            retry.aux, retry.dirty = q.lease, true
            redis.call('ZADD', key_for.dead_letters(q.key), text_of(until_ms), place)
            by(q, until_ms)
            local ends = offsets(q, chunk, index, index)
            if ends then bytes_left = bytes_left - (ends[index] - ends[index - 1]) end
            letters[#letters + 1] = struct.pack('<I8c8I2I8I8I1I4I4I2I8I2I2', c, chunk.payload, chunk.n, chunk.ms, chunk.id,
                chunk.flags,
                ends and ends[index - 1] or 0, ends and ends[index] or 0, index, q.lease, retry.failures, retry.counted)
        else
            redis.call('ZREM', key_for.dead_letters(q.key), place)
        end
    end
    return respond(q, false, letters)
end)

functions.landline_settle_dead = on_queue({ 'forwarded:boolean', 'tokens:list' }, function(q, request)
    advance(q)

    local back = {}
    for _, token in ipairs(request.tokens) do
        local c, number, index = struct.unpack('<I8I8I2', token)
        local chunk = get_chunk(q, c)
        local retry = chunk and live_retry(q, c + index)
        if retry and retry.place == 'X' and retry.aux == number then
            local place = struct.pack(PLACE, c, index)
            if request.forwarded then
                redis.call('ZREM', key_for.dead_letters(q.key), place)
                forget_retry(q, c + index)

                local one = { lo = index, hi = index, count = 1 }
                if q.once then remember(q, c, 0, one) end
                drop(q, chunk, 1)
                acknowledge_in_plan(q, c, one)
            else
                back[#back + 1] = place
            end
        end
    end

    put_back_dead(q, back)
    return respond(q, true)
end)

return { functions = functions, put_back_dead = put_back_dead }
