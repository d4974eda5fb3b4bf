#!/bin/bash
# A one-node Kubernetes cluster in its own namespaces and cgroups, with no route out. Needs root. See ../README.md.
#
#   cluster.sh up                     start an empty cluster and wait until it runs pods
#   cluster.sh run COMMAND...         run kubectl, helm or a client on the node, where Service names resolve
#   cluster.sh load ARCHIVE           load an image archive
#   cluster.sh down                   end every process, and remove the cgroups and CLUSTER_DIR
set -euo pipefail

SELF=$(realpath "$0")
HERE=$(dirname "$SELF")
: "${CLUSTER_DIR:=/var/tmp/landline-cluster}" # state and logs; not under /run, /var/lib or /var/log
: "${CNI_BIN:=/usr/lib/cni}"
: "${POD_NET:=10.244.0}"    # a /24
: "${SERVICE_NET:=10.96.0}" # a /24
: "${START_SECONDS:=300}"
PATH=$PATH:/usr/sbin:/sbin
NODE_IP=$POD_NET.1

die() {
    echo "cluster.sh: $*" >&2
    exit 1
}

wait_for() {
    until "$@" >/dev/null 2>&1; do
        [ ! -s "$CLUSTER_DIR/exited" ] || die "$(head -1 "$CLUSTER_DIR/exited") exited; see $CLUSTER_DIR/log, then run down"
        [ $SECONDS -lt "$START_SECONDS" ] || die "timed out on: $*; see $CLUSTER_DIR/log, then run down"
        sleep 1
    done
}

# Prints the ID of the node's first process. Its cgroup shows that the ID has not been reused.
node_pid() {
    local pid
    pid=$(cat "$CLUSTER_DIR/pid" 2>/dev/null) && grep -qs "/$(cgroup_name)" "/proc/$pid/cgroup" && echo "$pid"
}

cgroup_name() { echo "landline-cluster-$(cksum <<<"$CLUSTER_DIR" | cut -d' ' -f1)"; }

# Creates a cgroup below the caller's in each hierarchy, so that the caller's limits still apply.
make_cgroups() {
    local controllers path mount group
    while IFS=: read -r _ controllers path; do
        mount=/sys/fs/cgroup/${controllers#name=}
        [ -n "$controllers" ] || mount=/sys/fs/cgroup/unified
        [ -d "$mount" ] || continue
        group=$mount${path%/}/$(cgroup_name)
        mkdir "$group"
        echo "$group" >>cgroups
        echo "$mount $controllers" >>hierarchies
        if [ "$controllers" = cpuset ]; then
            cat "$group/../cpuset.cpus" >"$group/cpuset.cpus"
            cat "$group/../cpuset.mems" >"$group/cpuset.mems"
        fi
    done </proc/self/cgroup
}

configure() {
    local key=(-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes)
    openssl req -x509 "${key[@]}" -subj /CN=cluster -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign
    # One certificate is every component's server certificate and its administrator identity.
    openssl req -x509 "${key[@]}" -subj /O=system:masters/CN=admin -keyout node.key -out node.crt -CA ca.crt -CAkey ca.key \
        -addext basicConstraints=CA:FALSE \
        -addext "subjectAltName=IP:$NODE_IP,IP:$SERVICE_NET.1,DNS:kubernetes.default.svc,DNS:kubernetes.default.svc.cluster.local"
    # The API server shows this one to extension servers, such as KEDA's.
    openssl req -x509 "${key[@]}" -subj /CN=front-proxy -keyout proxy.key -out proxy.crt
    openssl genrsa -out accounts.key 2048
    printf 'nameserver %s\nsearch svc.cluster.local cluster.local\n' "$NODE_IP" >resolv.conf
    cat >kubeconfig <<END
apiVersion: v1
kind: Config
clusters: [{name: local, cluster: {server: "https://$NODE_IP:6443", certificate-authority: "$CLUSTER_DIR/ca.crt"}}]
users: [{name: admin, user: {client-certificate: "$CLUSTER_DIR/node.crt", client-key: "$CLUSTER_DIR/node.key"}}]
contexts: [{name: local, context: {cluster: local, user: admin}}]
current-context: local
END
    chmod 600 kubeconfig
    cat >cni/bridge.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
  "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "$POD_NET.0/24"}}]}
END
    cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
# No container gets more protection from the OOM killer than the caller has.
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "$CNI_BIN", conf_dir = "$CLUSTER_DIR/cni"}
END
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: ca.crt}}
tlsCertFile: node.crt
tlsPrivateKeyFile: node.key
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
clusterDNS: [$NODE_IP]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: /var/lib/volume-plugins
# A collected image could not be pulled again.
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi}
END
}

# Runs in the new namespaces, whose mounts are private.
confine() {
    local mount controllers setting
    hostname node
    mount --bind /proc/sys/net /proc/sys/net
    mount --rbind /proc/sys /proc/sys
    mount -o remount,bind,ro /proc/sys
    # The kubelet would set these for the whole machine. It sees plain files with the values that it wants.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        echo "${setting#*=}" >"masks/${setting##*/}"
        mount --bind -o ro "masks/${setting##*/}" "/proc/sys/${setting%=*}"
    done
    umount --lazy /sys
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    while read -r mount controllers; do
        mkdir "$mount"
        case $controllers in
        "") mount -t cgroup2 cgroup2 "$mount" ;;
        name=*) mount -t cgroup -o "none,$controllers" cgroup "$mount" ;;
        *) mount -t cgroup -o "$controllers" cgroup "$mount" ;;
        esac
    done <hierarchies
    mount --bind /dev/null /dev/kmsg
    mount --bind resolv.conf /etc/resolv.conf
    mount -t tmpfs tmpfs /run
    mount --bind lib /var/lib
    mount --bind log /var/log
    # The kubelet needs shared mounts. These are new peer groups, so nothing propagates to the machine.
    mount --make-rshared /
    [ ! -w /proc/sys/vm/swappiness ] || die "the machine's sysctls are still writable"

    ip link set lo up
    ip link add cni0 address 02:00:00:00:00:01 type bridge
    ip address add "$NODE_IP/24" dev cni0
    ip link set cni0 up
    ip route add "$SERVICE_NET.0/24" dev cni0
    echo 1 >/proc/sys/net/ipv4/ip_forward
    echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables
}

start() { { "$@" >"log/${1##*/}.log" 2>&1 || true; echo "${1##*/}" >>exited; } & }

api() { curl -fsS --cacert ca.crt --cert node.crt --key node.key "https://$NODE_IP:6443$1"; }

node_is_ready() { api /api/v1/nodes/node >node.json && grep -q KubeletReady node.json && ! grep -q '"taints"' node.json; }

node() {
    [[ $PPID = 1 && $(ip -o link | grep -c 'state UP') = 0 ]] || die "only for use by up"
    trap 'echo node >>exited' EXIT
    confine
    start etcd --data-dir=/run/etcd --unsafe-no-fsync --heartbeat-interval=500 --election-timeout=2500 --log-level=warn
    start containerd --config=containerd.toml
    start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address="$NODE_IP" --authorization-mode=RBAC \
        --service-cluster-ip-range="$SERVICE_NET.0/24" --client-ca-file=ca.crt --tls-cert-file=node.crt --tls-private-key-file=node.key \
        --kubelet-client-certificate=node.crt --kubelet-client-key=node.key --kubelet-preferred-address-types=InternalIP \
        --service-account-issuer=https://kubernetes.default.svc.cluster.local --service-account-key-file=accounts.key \
        --service-account-signing-key-file=accounts.key --proxy-client-cert-file=proxy.crt --proxy-client-key-file=proxy.key \
        --requestheader-client-ca-file=proxy.crt --requestheader-username-headers=X-Remote-User \
        --requestheader-group-headers=X-Remote-Group --requestheader-extra-headers-prefix=X-Remote-Extra-
    wait_for ctr version
    python3 "$HERE/image.py" localhost/pause:1 "$(command -v catatonit)" "/pause -P" | ctr --namespace=k8s.io images import -
    wait_for api /readyz
    start kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 --root-ca-file=ca.crt \
        --service-account-private-key-file=accounts.key --flex-volume-plugin-dir=/var/lib/volume-plugins
    start kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0
    start kubelet --kubeconfig=kubeconfig --config=kubelet.yaml --node-ip="$NODE_IP"
    # The size of the connection table is a setting of the whole machine.
    start kube-proxy --kubeconfig=kubeconfig --cluster-cidr="$POD_NET.0/24" --conntrack-max-per-core=0 --oom-score-adj=0
    start "$HERE/addons.py" "$NODE_IP"
    wait_for node_is_ready
    wait_for api /api/v1/namespaces/default/serviceaccounts/default
    touch ready
    wait
}

up() {
    local program group
    for program in etcd kube-{apiserver,controller-manager,scheduler,proxy} kubelet containerd ctr runc iptables dnsmasq \
        catatonit ip curl openssl python3 "$CNI_BIN/bridge"; do
        command -v "$program" >/dev/null || die "$program is missing"
    done
    [ -d /sys/fs/cgroup/memory ] || die "this script needs cgroup v1; on other machines use kind"
    mkdir "$CLUSTER_DIR" || die "run down first"
    cd "$CLUSTER_DIR"
    mkdir cni lib log masks volumes
    touch cgroups hosts
    configure 2>log/configure.log
    make_cgroups
    (
        while read -r group; do echo $BASHPID >"$group/cgroup.procs"; done <cgroups
        exec env -i PATH="$PATH" HOME="$CLUSTER_DIR" CLUSTER_DIR="$CLUSTER_DIR" POD_NET="$POD_NET" SERVICE_NET="$SERVICE_NET" \
            START_SECONDS="$START_SECONDS" setsid unshare --net --mount --pid --uts --ipc --cgroup --fork --kill-child \
            --mount-proc --propagation=private catatonit -- "$SELF" node
    ) </dev/null >log/node.log 2>&1 &
    wait_for pgrep --parent $!
    pgrep --parent $! >pid
    wait_for test -f ready
    echo "ready after $SECONDS seconds"
}

run() {
    local pid
    pid=$(node_pid) || die "the cluster is not running"
    exec nsenter --target "$pid" --net --mount --pid --uts --ipc --wdns="$PWD" env -u http_proxy -u https_proxy -u HTTP_PROXY \
        -u HTTPS_PROXY KUBECONFIG="$CLUSTER_DIR/kubeconfig" KUBECACHEDIR="$CLUSTER_DIR/cache" "$@"
}

down() {
    local pid group
    [ -f "$CLUSTER_DIR/cgroups" ] || return 0
    # When the first process of a PID namespace ends, the kernel ends the others.
    if pid=$(node_pid); then kill -KILL "$pid"; fi
    while read -r group; do
        while [ -d "$group" ] && ! find "$group" -depth -type d -exec rmdir {} + 2>/dev/null; do
            [ $SECONDS -lt 120 ] || die "cannot remove $group"
            sleep 1
        done
    done <"$CLUSTER_DIR/cgroups"
    rm -rf --one-file-system "$CLUSTER_DIR"
}

case ${1:-} in
up | down | node | run) "$@" ;;
load) run ctr --namespace=k8s.io images import - <"$2" ;;
*) sed -n '2,7s/^# \?//p' "$SELF" >&2 && exit 2 ;;
esac
