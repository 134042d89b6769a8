# shellcheck shell=bash
# Setup shared by .ci/run and .ci/nightly.

unset PGQUEUE_DATABASE_URL DJANGO_SETTINGS_MODULE
# Without cached bytecode, each of the hundreds of worker processes would compile the package again.
unset PYTHONDONTWRITEBYTECODE
# Most installed modules are never imported, and compiling them takes much of the installation time.
export PIP_COMPILE=0

TEMP_DIR=$(mktemp -d)
chmod 755 "$TEMP_DIR" # PostgreSQL runs as an unprivileged user.
PG_BIN=/usr/lib/postgresql/15/bin

clean_up() {
    if [ -f "$TEMP_DIR/data/postmaster.pid" ]; then
        runuser -u postgres -- "$PG_BIN/pg_ctl" stop -s -m immediate -D "$TEMP_DIR/data" || true
    fi
    # The embedded server outlives the tests, and a later run would find it without its programs and time zones.
    local pid_file
    for pid_file in .pgdata/*/postmaster.pid; do
        if grep -qsF "$TEMP_DIR/" "${pid_file%.pid}.opts" && [ -f "$pid_file" ]; then
            kill -INT "$(head -n 1 "$pid_file")" || true
        fi
    done
    rm -rf "$TEMP_DIR"
}
trap clean_up EXIT

print_heading() {
    printf '\n=== [%d:%02d] %s\n' $((SECONDS / 60)) $((SECONDS % 60)) "$*"
}

# Install PACKAGE at VERSION into $TEMP_DIR/PACKAGE-VERSION.
install_from_conda_forge() {
    local package=$1 version=$2
    if ! command -v micromamba > /dev/null; then
        echo "micromamba is required to install $package $version." >&2
        return 1
    fi
    micromamba create -q -y -p "$TEMP_DIR/$package-$version" -c conda-forge --override-channels "$package=$version"
}

# Unpack Debian packages into $TEMP_DIR and add their programs to the PATH.
# Installing the packages would start their services.
unpack_debian_packages() {
    local package root=$TEMP_DIR/debian
    mkdir -p "$root"
    apt-get update -q || return
    (cd "$root" && apt-get download -q "$@") || return
    for package in "$root"/*.deb; do
        dpkg -x "$package" "$root" || return
    done
    PATH="$PATH:$root/usr/bin:$root/usr/sbin"
    LD_LIBRARY_PATH="$root/usr/lib/$(uname -m)-linux-gnu"
    export LD_LIBRARY_PATH
}

install_debian_packages() {
    local packages=()
    export DEBIAN_FRONTEND=noninteractive
    [ -x "$PG_BIN/initdb" ] || packages+=(postgresql-15)
    command -v systemd-analyze > /dev/null || packages+=(systemd) # Verifies the documented unit file.
    command -v chromium > /dev/null || packages+=(chromium fonts-dejavu-core)
    [ ${#packages[@]} -gt 0 ] || return 0
    if [ ! -e /etc/postgresql-common/createcluster.conf ]; then
        mkdir -p /etc/postgresql-common
        echo 'create_main_cluster = false' > /etc/postgresql-common/createcluster.conf
    fi
    dpkg --configure -a # An interrupted installation would block apt.
    apt-get update -q
    apt-get install -q -y --no-install-recommends -o DPkg::Lock::Timeout=300 "${packages[@]}"
}

start_postgresql_15() {
    local data=$TEMP_DIR/data socket=$TEMP_DIR/socket
    install -d -o postgres -m 700 "$data" "$socket"
    runuser -u postgres -- "$PG_BIN/initdb" -A trust -U postgres -E UTF8 --locale=C -D "$data" > /dev/null
    runuser -u postgres -- "$PG_BIN/pg_ctl" start -s -w -D "$data" -l "$data/log" \
        -o "-c listen_addresses='' -c unix_socket_directories='$socket' -c port=5432 -c max_connections=200"
    export POSTGRESQL_15_URL="postgres://postgres@/postgres?host=$socket&port=5432"
}

# Install tox and the programs that the tests need, and start the oldest supported PostgreSQL.
# The arguments are options for pip's installation of tox.
set_up_machine() {
    print_heading 'System packages'
    install_debian_packages
    unpack_debian_packages prometheus pgbouncer libc-ares2 libevent-2.1-7
    promtool --version # Checks the alert rules.
    pgbouncer --version
    install_from_conda_forge postgresql 18
    # The test project starts the first PostgreSQL that it finds on the PATH.
    PATH="$TEMP_DIR/postgresql-18/bin:$PATH"
    start_postgresql_15
    python3 -m venv "$TEMP_DIR/tox-runner"
    "$TEMP_DIR/tox-runner/bin/pip" install -q "$@" 'tox>=4.30,<5'
}

# Run tox, with environments that last until the script exits.
tox() {
    "$TEMP_DIR/tox-runner/bin/tox" "$1" --workdir "$TEMP_DIR/tox" "${@:2}"
}
