-- The later steps of a publish whose queues are in several hash slots. See calls/publish.rs.

local complete = require('append').complete
local enqueue = require('append').enqueue
local read_part = require('append').read_part
local on_key = require('arguments').on_key
local on_error = require('common').on_error
local key_for = require('keys')
local respond = require('notify').respond
local payloads = require('payloads')
local open_at = require('queue').open_at
local advance = require('time').advance
local describe = require('topic').describe
local log_chunk = require('topic').log_chunk
local read_topic = require('topic').read_topic
local write_topic = require('topic').write_topic
local unfinished = require('unfinished')

local functions = {}

-- A publish over several slots gets its ids from the topic before its messages are in the queues. So a queue may be copied for
-- a snapshot between the two, and lack messages with ids from before it. `:sb` has for each such snapshot the last id from
-- before it, then the first ids of the chunks that came later. Answers the names of the snapshots that this chunk has to be
-- added to, with a space before each.
local function note_late(q, e)
    local all, names = redis.call('HGETALL', key_for.late_publishes(q.key)), ''
    for at = 1, #all, 2 do
        if e.id <= struct.unpack('<I8', all[at + 1]) then
            redis.call('HSET', key_for.late_publishes(q.key), all[at], all[at + 1] .. struct.pack('<I8', e.id))
            names = names .. ' ' .. all[at]
        end
    end
    return names
end

local function words(text)
    local list = {}
    for word in string.gmatch(text, '%S+') do list[#list + 1] = word end
    return list
end

local function read_chunk_argument(request)
    local e = read_part(request.chunk)
    complete(e, tonumber(request.first_id), request.publish_ms)
    return e
end

functions.landline_put = on_key({
    'first_id',
    'publish_ms:number',
    'chunk',
    'staged',
    'oldest_unfinished',
    'previous:optional',
    'payload:optional',
}, function(queue, request)
    local payload = request.staged
    local function discard() payloads.discard(queue, payload) end
    on_error.undo = discard
    if request.payload then redis.call('SET', key_for.payload(queue, payload), request.payload) end
    -- The request's table outlasts the call.
    request.payload = nil

    local q, err = open_at(queue, request.header)
    if not q then
        discard()
        return err
    end
    if q.seen > q.operation then advance(q) end

    local late = unfinished.find_put(q, request.first_id)
    local is_early = request.previous and not unfinished.find_put(q, request.previous)
    if late or is_early then
        discard()
        return respond(q, false, late and words(late) or false)
    end

    local e = read_chunk_argument(request)
    if not q.ordered then e.keys = '' end
    payloads.copy(queue, payload, q, e, true)
    payload = e.payload

    late = note_late(q, e)
    enqueue(q, e)
    on_error.undo = nil

    local response = respond(q, false, words(late))
    unfinished.note_put(q, request.first_id, late, request.oldest_unfinished)
    return response
end)

-- library.lua registers this one for a full Redis.
functions.landline_essential_put = functions.landline_put

functions.landline_put_log = on_key({
    'first_id',
    'publish_ms:number',
    'chunk',
    'left_out',
    'is_unfinished:boolean',
}, function(topic, request)
    local e = read_chunk_argument(request)
    local t, err = read_topic(topic, request.header)
    if not t or t.closed or (request.is_unfinished and not unfinished.finish(topic, request.first_id)) then
        payloads.discard(topic, e.payload)
        return err
    end

    payloads.merge(payloads.of_topic(topic), e)
    log_chunk(t, e, request.left_out)
    write_topic(t)
end)

functions.landline_put_snapshot = on_key({
    'first_id',
    'publish_ms:number',
    'chunk',
    'snapshot',
    'is_unfinished:boolean',
}, function(topic, request)
    local e = read_chunk_argument(request)
    local exists = redis.call('HEXISTS', key_for.snapshots(topic), request.snapshot) == 1
    if not exists or (request.is_unfinished and not unfinished.add_to_snapshot(topic, request.first_id, request.snapshot)) then
        payloads.discard(topic, e.payload)
        return
    end

    payloads.merge(payloads.of_topic(topic, request.snapshot), e)
    redis.call('XADD', key_for.snapshot(topic, request.snapshot), '*', 'd', describe(e))
end)

return { functions = functions }
