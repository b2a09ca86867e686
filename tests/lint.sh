#!/bin/bash
# Lints the shell, Python, JavaScript and TypeScript files, except those in .config/lint-exempt.txt.
# `make lint-scripts` installs the linters, and runs this script. It needs no Git.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Prints the files of the source tree that aren't exempt, and that match the arguments of `find`.
files() {
    find . \( -path ./target -o -path ./clients/python/build -o -name .git -o -name node_modules \) -prune \
        -o -type f \( "$@" \) -printf '%P\n' | { grep -vxFf .config/lint-exempt.txt || true; } | sort
}

# Prints the files without an extension whose `#!` line names an interpreter that matches $1.
scripts() {
    # shellcheck disable=SC2016 # The variables are awk's.
    files ! -name '*.*' | xargs -rd '\n' awk -v name="$1" '$0 ~ "^#!.*[/ ]" name "( |$)" { print FILENAME } { nextfile }'
}

shell=$(files -name '*.sh' && scripts '(sh|bash|dash)')
python=$(files -name '*.py' -o -name '*.pyi' && scripts 'python3?')
typescript=$(files -regex '.*\.[cm]?[jt]sx?' ! -name schema.d.ts)
python_source=$(grep -vE '(^|/)tests/' <<<"$python" || true)

# lint FILES COMMAND...: runs the command on the files, if there are any. A failure doesn't stop the other linters.
status=0
lint() {
    [[ $1 ]] || return 0
    echo "$2: $(wc -l <<<"$1") files"
    xargs -d '\n' "${@:2}" <<<"$1" || status=1
}

lint "$shell" shellcheck --external-sources --source-path SCRIPTDIR
lint "$python" ruff check --quiet --no-cache --config .config/ruff.toml
lint "$python_source" ty check --error-on-warning --config-file .config/ty.toml
lint "$typescript" oxlint --deny-warnings
exit $status
