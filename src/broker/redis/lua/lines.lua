-- Removes the lines of all ordering keys after a seek or a detach. Each is a Redis key, and there can be millions.

local key_for = require('keys')
local DROPPING_LINES = require('queue').DROPPING_LINES
local by = require('queue').by
local begin_scan = require('scans').begin_scan
local continue_scan = require('scans').continue_scan

local function drop_line(q, k)
    redis.call('UNLINK', key_for.line(q.key, k))
    redis.call('HDEL', key_for.ordering_keys(q.key), k)
    return 2
end

local function continue_dropping_lines(q)
    if continue_scan(q, 'xl', key_for.ordering_keys(q.key), drop_line) == 'running' then return by(q, q.now) end

    q.out = 0
    q.available = true
end

local function drop_lines(q)
    q.out, q.acked_early = DROPPING_LINES, 0
    begin_scan(q, 'xl')
    continue_dropping_lines(q)
end

return { continue_dropping_lines = continue_dropping_lines, drop_lines = drop_lines }
