-- Scans of a queue's hashes that take several calls. While a scan lasts, a field of the queue has its cursor.

-- About one command each, so that a call takes some milliseconds.
local WORK_PER_CALL = 1000

local function begin_scan(q, field)
    redis.call('HSET', q.key, field, '0')
end

-- `visit` gets the queue, a field and its value, possibly twice, and can return how much work that was.
-- Returns 'idle' if there is no such scan, and otherwise 'running' or 'finished'.
local function continue_scan(q, field, hash, visit)
    local cursor = redis.call('HGET', q.key, field)
    if not cursor then return 'idle' end

    local work = 0
    while work < WORK_PER_CALL do
        local page
        cursor, page = unpack(redis.call('HSCAN', hash, cursor))
        work = work + 1
        for at = 1, #page, 2 do work = work + (visit(q, page[at], page[at + 1]) or 1) end

        if cursor == '0' then
            redis.call('HDEL', q.key, field)
            return 'finished'
        end
    end

    redis.call('HSET', q.key, field, cursor)
    return 'running'
end

return { begin_scan = begin_scan, continue_scan = continue_scan }
