#!/usr/bin/env bash
# Installs the packages that a directory in tests/ pins, unless they are already installed.
#
#   tests/install.sh frameworks    creates target/frameworks/venv and target/frameworks/node_modules
set -euo pipefail
cd "$(dirname "$0")/.."

from=tests/${1:?usage: tests/install.sh clients|frameworks|kubernetes|search}
into=${CARGO_TARGET_DIR:-target}/$1
python=${PYTHON:-python3}

is_installed() { [[ -f $1/wanted && $(<"$1/wanted") == "$wanted" ]]; }

wanted=$(cat "$from/requirements.txt" && "$python" --version)
if [[ ! -x $into/venv/bin/python ]] || ! is_installed "$into/venv"; then
    if [[ $1 == search ]]; then
        # PyPI's build of PyTorch needs several GB of libraries for GPUs.
        rm -rf "$into/venv"
        micromamba create --yes --quiet --prefix "$into/venv" --override-channels --channel conda-forge \
            python=3.13 pip pytorch-cpu sentence-transformers 'libblas=*=*openblas'
    else
        "$python" -m venv --clear "$into/venv"
    fi
    "$into/venv/bin/python" -m pip install --quiet --disable-pip-version-check \
        --requirement "$from/requirements.txt"
    printf '%s\n' "$wanted" >"$into/venv/wanted"
fi

# A second version of redis-py cannot share the environment with the first.
if [[ $1 == frameworks && ! -d $into/redis-py-8/redis-8.2.1.dist-info ]]; then
    "$into/venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-warn-conflicts \
        --upgrade --target "$into/redis-py-8" redis==8.2.1
fi

# Only the source distribution of redis-py has its tests.
if [[ $1 == clients && ! -d $into/redis-py-source/packages ]]; then
    pip=("$into/venv/bin/python" -m pip --quiet --disable-pip-version-check)
    "${pip[@]}" download --no-deps --no-binary redis --dest "$into" redis==8.2.1
    mkdir -p "$into/redis-py-source"
    tar -xzf "$into/redis-8.2.1.tar.gz" --strip-components 1 -C "$into/redis-py-source"
    "${pip[@]}" install --target "$into/redis-py-source/packages" ujson
fi

# Only the source distributions have the libraries' tests.
if [[ $1 == search ]]; then
    mkdir -p "$into/sources"
    for source in redis-8.2.1 redis_om-1.2.0 redisvl-0.30.0; do
        [[ -d $into/sources/$source ]] && continue
        "$into/venv/bin/python" -m pip --quiet --disable-pip-version-check download --no-deps \
            --no-binary "${source%-*}" --dest "$into" "${source%-*}==${source##*-}"
        tar -xzf "$into/$source.tar.gz" -C "$into/sources"
    done
fi

[[ -f $from/package.json ]] || exit 0
if ! command -v node >/dev/null || ! command -v npm >/dev/null; then
    echo "SKIPPED: the packages for Node.js, because node or npm is not installed" >&2
    exit 0
fi
wanted=$(cksum "$from"/package*.json && node --version)
if ! is_installed "$into/node_modules"; then
    cp "$from"/package*.json "$into"
    (cd "$into" && npm ci --ignore-scripts --no-audit --no-fund --no-update-notifier)
    printf '%s\n' "$wanted" >"$into/node_modules/wanted"
fi
