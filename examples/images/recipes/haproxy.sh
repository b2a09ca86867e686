# shellcheck shell=bash
# HAProxy, which calls chroot(2) if its configuration says so.

packages_haproxy=(haproxy)

image_haproxy() {
    local layer=$1
    install_programs "$layer" usr/sbin/haproxy
    add_user "$layer" haproxy /var/lib/haproxy
    add_layer "$layer"
    finish_image haproxy:2 '{"Entrypoint":["/usr/sbin/haproxy"],"Env":["PATH=/usr/sbin:/usr/bin:/sbin:/bin"]}' "$2"
}
