# shellcheck shell=bash
# Caddy, for the ingress where Docker Hub's image can't be pulled. Debian 12's Caddy is too old, so this takes the one
# on the PATH, which `make caddy` installs from conda-forge.

packages_caddy=(libc6)

image_caddy() {
    local layer=$1 caddy
    caddy=$(command -v caddy) || { echo "caddy not found: run \`make caddy\`" >&2; exit 1; }
    install -D -m 755 "$caddy" "$packages/usr/bin/caddy"
    install_programs "$layer" usr/bin/caddy
    # The binary is static, but still names the dynamic linker.
    (cd "$packages" && cp --parents usr/lib/*/ld-linux*.so.* "$layer")
    add_layer "$layer"
    finish_image caddy:2 '{"Cmd":["caddy","run"],"Env":["PATH=/usr/sbin:/usr/bin:/sbin:/bin"],"WorkingDir":"/"}' "$2"
}
