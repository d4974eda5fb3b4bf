#!/bin/sh
# Makes Redis or Valkey sync every write, and creates the user that the file broker-url names. It can be repeated.
#
#   sh redis-setup.sh URL...
#
# Give an administrator's URL, such as rediss://default:PASSWORD@HOST:6379, for every primary, replica and Sentinel, because
# Redis replicates neither users nor settings. Without a URL, this prints the lines for their configuration files instead.
# REDIS_CLI replaces the command redis-cli, and can have options.
#
# shellcheck disable=SC2048,SC2086
set -eu
cd "$(dirname "$0")"

SERVER_RULES='~gcp.* &gcp.* +@read +@write +@pubsub +@connection +@transaction +@scripting -@dangerous -script -function +function|load +function|list +function|delete +time +info +wait +bgrewriteaof +cluster|slots'
SENTINEL_RULES='&* +subscribe +sentinel|get-master-addr-by-name +sentinel|master +sentinel|replicas +sentinel|sentinels'
DURABILITY='appendonly yes appendfsync always no-appendfsync-on-rewrite no'

login=$(sed -n 's|^[^#/]*://\([^@]*\)@.*|\1|p' broker-url)
user=${login%%:*}
password=${login#*:}
ca=$([ ! -f redis-ca.crt ] || echo --cacert redis-ca.crt)
# Variables are split into words, which are not patterns. One argument can have several URLs.
set -f
set -- $*

fail() {
    echo "redis-setup.sh: ${url##*@}: $1" >&2
    exit 1
}

# Sends a command to $url. With -x, the last argument is the standard input, which other users of the machine cannot see.
send() {
    ${REDIS_CLI:-redis-cli} -e --raw --no-auth-warning $ca -u "$url" "$@"
}

run() {
    send "$@" >/dev/null || fail "$* failed"
}

read_info() {
    info=$(send INFO) || fail "INFO failed"
}

field() {
    printf '%s\n' "$info" | tr -d '\r' | sed -En "s/^($1):(.*)/\2/p"
}

is_sentinel() {
    [ "$(field 'redis_mode|server_mode')" = sentinel ]
}

check() {
    read_info
    if ! is_sentinel && [ "$(field maxmemory)" != 0 ] && [ "$(field maxmemory_policy)" != noeviction ]; then
        fail "it evicts keys, so nothing was changed. Unless it is a cache for others, set maxmemory-policy noeviction."
    fi

    users=$(send ACL USERS) || fail "ACL USERS failed"
    if ! printf '%s\n' "$users" | grep -qxF -- "$user"; then
        [ -z "${LANDLINE_NEW_PASSWORD-}" ] || fail "it has no user $user, so nothing was changed"
    elif [ -z "${LANDLINE_FORCE-}" ] && ! printf %s "$password" | send -x AUTH "$user" >/dev/null 2>&1; then
        fail "its user $user has another password, so nothing was changed. It serves another installation, or broker-url is out of date."
    fi
}

save_settings() {
    if is_sentinel; then
        run SENTINEL FLUSHCONFIG
    else
        send CONFIG REWRITE >/dev/null ||
            fail "a restart would undo the changes. Run this script without a URL, and add its lines to the server's configuration."
    fi
}

make_durable() {
    run CONFIG SET $DURABILITY
    # The append-only file is incomplete until its first rewrite has ended.
    while read_info && [ "$(field aof_rewrite_in_progress)$(field aof_rewrite_scheduled)" != 00 ]; do sleep 1; done
    [ "$(field aof_last_bgrewrite_status)" = ok ] || fail "it cannot write its append-only file; see its log"
    save_settings
}

# Takes the password, and the rules that precede it.
set_user() {
    secret=$1
    shift
    printf '>%s' "$secret" | run -x ACL SETUSER "$user" "$@"
    if ! error=$(send ACL SAVE 2>&1); then
        case $error in
            *"not configured to use an ACL file"*) save_settings ;;
            *) fail "$error" ;;
        esac
    fi
}

# Prints the kind and the ID of the process at $url, and how many of each kind it knows.
describe() {
    read_info
    if is_sentinel; then
        primary=$(sed -n 's|^[^#/]*://[^/]*/\([^?]*\).*|\1|p' broker-url)
        group=$(field 'master[0-9]+' | grep -F "name=$primary,") || fail "it does not monitor the primary that broker-url names"
        replicas=${group##*slaves=}
        echo "Sentinels $(field run_id) ${group##*sentinels=}"
        echo "servers - $((${replicas%%,*} + 1))"
    elif [ "$(field cluster_enabled)" = 1 ]; then
        echo "servers $(field run_id) $(send CLUSTER NODES | grep -c .)"
    else
        echo "servers $(field run_id) $(($(field connected_slaves) + $(field master_host | grep -c .) + 1))"
    fi
}

if [ $# = 0 ]; then
    echo "No URL was given, so nothing was changed. To configure Redis by hand, add these lines, with the password from broker-url." >&2
    echo "# On every primary and replica:"
    printf '%s %s\n' $DURABILITY maxmemory-policy noeviction
    echo "user $user on >PASSWORD $SERVER_RULES"
    echo "# On every Sentinel:"
    echo "user $user on >PASSWORD $SENTINEL_RULES"
    exit 2
fi

members=$(for url; do check; describe; done; sed -n 's|^[a-z]*+sentinel://.*|Sentinels - 1|p' broker-url)
# A failover to a server that was left out would lock the nodes out.
printf '%s\n' "$members" | awk '
    $2 != "-" && !seen[$2]++ { given[$1]++ }
    $3 > known[$1] { known[$1] = $3 }
    END {
        for (kind in known) if (given[kind] < known[kind]) {
            printf "redis-setup.sh: the URLs name %d %s of at least %d, so nothing was changed\n", given[kind], kind, known[kind]
            exit 1
        }
    }' >&2

for url; do
    read_info
    if [ -n "${LANDLINE_NEW_PASSWORD-}" ]; then
        # For `landline secrets rotate redis`. The nodes need the old password until they have the new file.
        set_user "$LANDLINE_NEW_PASSWORD"
    elif is_sentinel; then
        set_user "$password" reset on $SENTINEL_RULES
    else
        # The user comes last, so a server that admits the nodes is durable.
        make_durable
        set_user "$password" reset on $SERVER_RULES
    fi
    echo "${url##*@}: ready"
done
