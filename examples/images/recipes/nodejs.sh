# shellcheck shell=bash
# Node.js with the websocket library ws.

packages_nodejs=(nodejs node-ws)

image_nodejs() {
    local layer=$1
    install_programs "$layer" usr/bin/node
    # This directory also contains parts of Node.js itself.
    install_trees "$layer" usr/share/nodejs
    add_user "$layer" node /srv
    add_layer "$layer" srv
    finish_image nodejs:18 '{"Entrypoint":["/usr/bin/node"],"User":"999:999","Env":["PATH=/usr/sbin:/usr/bin:/sbin:/bin","NODE_PATH=/usr/share/nodejs"],"WorkingDir":"/srv"}' "$2"
}
