#!/usr/bin/env bash
# Runs a command with Slurm 24.11 from Debian 13 (trixie) in place of the system's. Needs root.
#   slurm_24.sh DIRECTORY COMMAND...
#
# The first call unpacks Slurm and its libraries into DIRECTORY. Nothing is installed: the files lie
# over /usr in a mount namespace that only the command sees.
set -euo pipefail

mkdir -p "$1"
directory=$(realpath "$1")
shift

download() { # with private lists and an empty status, apt fetches all dependencies
    local mirror
    # shellcheck disable=SC2016 # apt expands it
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    if [[ -z $mirror ]]; then
        echo "expected a mirror of Debian among apt's sources; run apt-get update" >&2
        exit 1
    fi
    mkdir -p "$directory"/apt/{lists,archives}/partial
    : >"$directory/apt/status"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" \
        >"$directory/apt/sources.list"
    local private=(
        -o "Dir::Etc::SourceList=$directory/apt/sources.list" -o Dir::Etc::SourceParts=-
        -o "Dir::State=$directory/apt" -o "Dir::State::status=$directory/apt/status"
        -o "Dir::Cache=$directory/apt" -o APT::Sandbox::User=root
    )
    apt-get -qq "${private[@]}" update
    apt-get -qq "${private[@]}" install --download-only --no-install-recommends \
        slurmctld slurmd slurm-client munge libpmix2t64
}

unpack() {
    local root=$directory/unpacking package daemon libraries
    rm -rf "$root"
    for package in "$directory"/apt/archives/{lib,slurm,munge,zlib,openssl}*.deb; do
        case ${package##*/} in
        # Slurm does not need these, and they do not fit the system's programs.
        libsystemd-shared* | libpam-modules* | libhwloc-plugins* | *perl*) ;;
        *) dpkg -x "$package" "$root" ;;
        esac
    done
    for daemon in slurmctld slurmd slurmstepd; do # as the packages' scripts would
        ln -sf "$daemon-wlm" "$root/usr/sbin/$daemon"
    done
    for libraries in "$root"/usr/lib/*/pmix2/lib; do
        ln -sf libpmix.so.2 "$libraries/libpmix.so"
    done
    mv "$root/usr" "$directory/usr"
    rm -rf "$root" "$directory/apt"
}

if [[ ! -d $directory/usr ]]; then
    download
    unpack
fi

# shellcheck disable=SC2016 # the inner shell expands them
exec unshare --mount sh -ec '
    mount -t overlay overlay -o "lowerdir=$0/usr:/usr" /usr
    slurmd -V | grep " 24\.11\."
    exec "$@"' "$directory" "$@"
