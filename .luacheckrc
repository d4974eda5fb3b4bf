-- The files in src/broker/redis/lua are concatenated, so each can use the top-level locals of the files before it.
std = 'lua51'
max_line_length = 130
read_globals = {
    -- Provided by Redis.
    'redis', 'struct', 'bit',
    -- Defined in other files.
    'PLACE', 'chunk_of', 'complete', 'drop', 'enqueue', 'finish', 'get_key', 'get_retry', 'has', 'is_kept', 'key_changed',
    'key_of', 'make_ready', 'mask_of', 'need_retry', 'put_mask', 'read_part', 'read_topic', 'size_of', 'to_line', 'unmasked',
    'withdraw', 'write_topic',
    'INFINITE', 'advance', 'bulk', 'floor', 'hex', 'leasing', 'min', 'sub',
    'CONFIG', 'QUEUE', 'clock', 'concat', 'current', 'get_chunk', 'max', 'offsets', 'open_at', 'payload_key', 'read_chunk',
    'COLOCATED_FORMAT', 'shard_channel', 'NONE', 'bring_back', 'by', 'each', 'live_retry',
    'read_entry', 'read_key', 'read_mask', 'read_retry', 'register', 'standings', 'text_of',
}
globals = { 'on_error', 'handoff', 'deferring' }
