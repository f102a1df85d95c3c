#!/usr/bin/env bash
# Hosts on one machine: network namespaces joined by rate-limited links, a share of the cores each, a command across them
# under Open MPI, or with MPI=mpich or MPI=intel under MPICH or Intel MPI, and all of it removed again. Needs root and iproute2.
#
#   bench/two_hosts.sh RATE RANKS_PER_HOST COMMAND...   e.g. bench/two_hosts.sh 1gbit 2 python -m bench.core.allreduce --of ordinary
#
# HOSTS=N makes N hosts on a switch in place of two. With a slow link they may outnumber the cores.
# MPI=torchrun starts torchrun on each host; COMMAND is then its script or its -m MODULE.
# REPORT=1 prints the command's time, the bytes on the busiest link, and the time that the link needs for them.
#
# STRIKE=FILE cuts the link as soon as that file exists: for CUT_S seconds or for good, CUTS times, EVERY_S seconds apart.
# With KILL=1 everything on the second host is killed instead.
#
# A signal ends the command and cleans up. After SIGKILL the command ends too, and the next start removes the leftovers.
# Names therefore identify their owner: hpcai-PID-STARTED of the script's process.
set -euo pipefail
if (($# < 3)); then
    echo "usage: $0 RATE RANKS_PER_HOST COMMAND..." >&2
    exit 2
fi
rate=$1 per_host=$2 hosts=${HOSTS:-2}
if [[ ! $hosts =~ ^[1-9][0-9]{0,2}$ || ! $per_host =~ ^[1-9][0-9]*$ ]] || ((hosts < 2 || hosts > 254)); then
    echo "$0: expected 2 to 254 HOSTS and a number of ranks for each, got $hosts and $per_host" >&2
    exit 2
fi
ranks=$((hosts * per_host))
shift 2
temporary=${TMPDIR:-/tmp}

started() { # PID: when that process began, in the kernel's units; nothing if there is none
    local stat
    { stat=$(<"/proc/$1/stat"); } 2>/dev/null || return 0
    stat=${stat##*) }
    set -- $stat
    echo "${20}"
}

remove() { # NAME: the namespaces, their processes and the folder of that name
    local i path
    for path in "/run/netns/$1"-*; do
        if [ -e "$path" ]; then
            ip netns pids "${path##*/}" | xargs -r kill -KILL 2>/dev/null || true
            ip netns del "${path##*/}" 2>/dev/null || true
        fi
    done
    for i in {1..50}; do # what was killed may still write there for a moment
        if rm -rf "${temporary:?}/$1" 2>/dev/null; then return; fi
        sleep 0.1
    done
}

remove_of_the_dead() {
    local path name pid
    for path in /run/netns/hpcai-*-*-* "$temporary"/hpcai-*-*; do
        name=${path##*/}
        if [[ $name =~ ^(hpcai-([0-9]+)-([0-9]+))(-[0-9]+)?$ && $(started "${BASH_REMATCH[2]}") != "${BASH_REMATCH[3]}" ]]; then
            remove "$(sed -E 's/^(hpcai-[0-9]+-[0-9]+).*/\1/' <<<"$name")"
        fi
    done
}

name=hpcai-$$-$(started $$)
work=$temporary/$name
command='' striking=''

clean() {
    trap '' HUP INT QUIT TERM USR1 USR2 PIPE # nothing disturbs it
    if [ -n "$striking" ]; then kill "$striking" 2>/dev/null || true; fi
    if [ -n "$command" ] && kill -TERM "$command" 2>/dev/null; then wait "$command" 2>/dev/null || true; fi
    remove "$name"
}
trap clean EXIT
for signal in HUP INT QUIT TERM USR1 USR2 PIPE; do trap "exit $((128 + $(kill -l $signal)))" $signal; done

remove_of_the_dead
mkdir "$work"

# The token bucket holds what the link carries in 2 ms, 64 KB at least: little gets through for free.
burst=256
if [[ $rate == *mbit ]]; then burst=$((${rate%mbit} / 4)); fi
burst=$((burst < 64 ? 64 : burst > 256 ? 256 : burst))

limit() { ip netns exec "$name-$1" tc qdisc replace dev "$2" root tbf rate "$rate" burst ${burst}kb latency 50ms; }

for i in $(seq "$hosts"); do ip netns add "$name-$i"; done
if ((hosts == 2)); then
    ip -n "$name-1" link add eth0 type veth peer name eth0 netns "$name-2"
else # namespace 0 is the switch, whose ports limit what a host receives
    ip netns add "$name-0"
    ip -n "$name-0" link add switch0 up type bridge
    for i in $(seq "$hosts"); do
        ip -n "$name-0" link add "port$i" up master switch0 type veth peer name eth0 netns "$name-$i"
        limit 0 "port$i"
    done
fi
for i in $(seq "$hosts"); do
    ip -n "$name-$i" addr add "10.77.7.$i/24" dev eth0
    ip -n "$name-$i" link set eth0 up
    ip -n "$name-$i" link set lo up
    # Linux's default congestion control, whatever this machine has: BBR mistakes the token bucket's bursts for bandwidth.
    ip -n "$name-$i" route replace 10.77.7.0/24 dev eth0 src "10.77.7.$i" congctl "${CONGESTION:-cubic}"
    limit "$i" eth0
done

strike() {
    while [ ! -e "$STRIKE" ]; do
        sleep 0.05
        if [ ! -e "$work" ]; then return; fi
    done
    if [ -n "${KILL:-}" ]; then
        ip netns pids "$name-2" | xargs -r kill -KILL
        return
    fi
    for _ in $(seq "${CUTS:-1}"); do
        ip -n "$name-2" link set eth0 down 2>/dev/null || return 0 # the command has ended
        if [ -z "${CUT_S:-}" ]; then return; fi
        sleep "$CUT_S"
        ip -n "$name-2" link set eth0 up
        sleep "${EVERY_S:-1}"
    done
}
if [ -n "${STRIKE:-}" ]; then
    (trap - EXIT HUP INT QUIT TERM USR1 USR2 PIPE && strike) &
    striking=$!
fi

all_cores=$(env -u OMP_NUM_THREADS -u OMP_THREAD_LIMIT nproc) # nproc would report these variables as the core count
share=$((all_cores > hosts ? all_cores / hosts : 1))
cores() { # HOST
    local first=$((($1 - 1) * share % all_cores))
    echo "$first-$((first + share - 1))"
}
listed() { seq -s , -f "$1" "$hosts"; } # FORMAT: of each host's number

# The launcher reaches the other "hosts", whose names or addresses end in their numbers, by this agent instead of ssh.
cat > "$work/agent" <<AGENT
#!/bin/bash
while [[ \$1 == -* ]]; do shift; done
host=\${1##*[!0-9]}; shift
cores=(none $(for i in $(seq "$hosts"); do cores "$i"; done))
exec taskset -c "\${cores[host]}" ip netns exec "$name-\$host" unshare --uts sh -c "hostname host\$host; \$*"
AGENT
chmod +x "$work/agent"

if ((ranks > all_cores)); then # no rank may spin while it waits
    export OMPI_MCA_mpi_yield_when_idle=1 MPIR_CVAR_CH4_PROGRESS_THROTTLE=1 I_MPI_THREAD_YIELD=2 I_MPI_SPIN_COUNT=1
fi

if [ "${MPI:-openmpi}" = mpich ]; then # its UCX would go round the link through shared memory
    export UCX_TLS=tcp,self UCX_NET_DEVICES=eth0
    launch=(mpiexec -launcher ssh -launcher-exec "$work/agent" -hosts "$(listed "10.77.7.%g:$per_host")" -iface eth0 -n "$ranks")
elif [ "${MPI:-}" = intel ]; then
    prefix=$(dirname "$(dirname "$(command -v mpiexec)")")
    export I_MPI_ROOT=${I_MPI_ROOT:-$prefix} FI_PROVIDER_PATH=${FI_PROVIDER_PATH:-$prefix/lib/libfabric:$prefix/lib}
    export I_MPI_FABRICS=shm:ofi FI_PROVIDER=tcp FI_TCP_IFACE=eth0 I_MPI_PIN=0
    launch=(mpiexec -bootstrap ssh -bootstrap-exec "$work/agent" -hosts "$(listed 10.77.7.%g)" -iface eth0 -ppn "$per_host" -n "$ranks")
elif [ "${MPI:-}" = torchrun ]; then
    cat > "$work/torchruns" <<TORCHRUNS
for i in \$(seq $hosts); do
    "$work/agent" "host\$i" torchrun --nnodes $hosts --nproc-per-node $per_host --node-rank \$((i - 1)) --master-addr 10.77.7.1 "\${@@Q}" &
done
for i in \$(seq $hosts); do wait -n || exit; done
TORCHRUNS
    launch=(bash "$work/torchruns")
else
    launch=(mpirun --prtemca plm_ssh_agent "$work/agent" --host "$(listed "host%g:$per_host")" --map-by "ppr:$per_host:node"
        --bind-to none -n "$ranks" -x HPCAI_RANKS_PER_NODE -x PATH -x MASTER_ADDR -x GLOO_SOCKET_IFNAME
        --mca pml ob1 --mca btl tcp,self,sm --mca btl_tcp_if_include eth0)
    for variable in HPCAI_CONNECTIONS HPCAI_EXECUTOR HPCAI_INTERFACE HPCAI_LOSSLESS HPCAI_ZERO_COPY; do
        if [ -n "${!variable:-}" ]; then launch+=(-x "$variable"); fi
    done
fi

# Most benchmarks send constant arrays, which the lossless codec would shrink far more than a gradient.
export HPCAI_LOSSLESS=${HPCAI_LOSSLESS:-0}

# Ranks on different "hosts" share this machine's memory all the same: HPCAI_RANKS_PER_NODE keeps hpcai from using it. In the
# background, since a shell attends to signals between commands alone; with its standard input, which bash would take away.
began=$(date +%s.%N)
setpriv --pdeathsig TERM taskset -c "$(cores 1)" ip netns exec "$name-1" \
    unshare --uts sh -c 'hostname host1; exec "$@"' host1 timeout -k 5 "${LIMIT_S:-500}" \
    env OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1 HPCAI_RANKS_PER_NODE="$per_host" TMPDIR="$work" \
    MASTER_ADDR=10.77.7.1 GLOO_SOCKET_IFNAME=eth0 \
    "${launch[@]}" "$@" <&0 &
command=$!
wait "$command"

if [ -n "${REPORT:-}" ]; then
    ended=$(date +%s.%N)
    bytes=$(for i in $(seq "$hosts"); do ip netns exec "$name-$i" cat /sys/class/net/eth0/statistics/{rx,tx}_bytes; done | sort -n | tail -1)
    bytes_per_s=$(tc -n "$name-1" -j qdisc show dev eth0 | grep -oP '"rate":\K[0-9]+')
    awk "BEGIN { printf \"%.2f s; %.1f MB on the busiest link, which needs %.2f s for them\n\", \
        $ended - $began, $bytes / 1e6, $bytes / $bytes_per_s }" >&2
fi
