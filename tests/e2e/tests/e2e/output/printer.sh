echo step; echo ERROR >&2; sleep 1; printf x; yes ü | head -n 3000000 | tr -d '\n'; touch /begun
until [ -e /go ]; do sleep 0.1; done; printf '\377\000\n\033[31mred\033]0;title\007'
