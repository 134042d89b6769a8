# shellcheck shell=bash
# Setup shared by .ci/run and .ci/nightly.

unset PGQUEUE_DATABASE_URL DJANGO_SETTINGS_MODULE
# Without cached bytecode, each of the hundreds of worker processes would compile the package again.
unset PYTHONDONTWRITEBYTECODE
# Most installed modules are never imported, and compiling them takes much of the installation time.
export PIP_COMPILE=0

TEMP_DIR=$(mktemp -d)
chmod 755 "$TEMP_DIR" # PostgreSQL runs as an unprivileged user.
trap 'rm -rf "$TEMP_DIR"' EXIT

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

# Run a tox subcommand in new environments, with any Python versions that were installed from conda-forge.
run_tox() {
    local directory search_path=$PATH
    for directory in "$TEMP_DIR"/python-*/bin; do
        [ ! -d "$directory" ] || search_path="$directory:$search_path"
    done
    PATH=$search_path .venv/bin/python -m tox "$1" --workdir "$TEMP_DIR/tox" "${@:2}"
}
