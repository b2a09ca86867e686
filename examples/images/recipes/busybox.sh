# shellcheck shell=bash
# BusyBox with all its applets, and a web page to serve.

packages_busybox=(busybox-static)

image_busybox() {
    local layer=$1
    mkdir -p "$layer/srv/www"
    echo "Hello from Dray." >"$layer/srv/www/index.html"
    add_layer "$layer"
    finish_image busybox:1 '{"Cmd":["/bin/sh"],"Env":["PATH=/usr/sbin:/usr/bin:/sbin:/bin"],"WorkingDir":"/"}' "$2"
}
