# shellcheck shell=bash
# gunicorn, a pre-forking web server for Python.

packages_gunicorn=(python3-gunicorn)

image_gunicorn() {
    local layer=$1
    install_programs "$layer" usr/bin/python3.11
    install_trees "$layer" usr/lib/python3.11 usr/lib/python3
    ln -s python3.11 "$layer/usr/bin/python3"
    add_user "$layer" gunicorn /srv
    add_layer "$layer" srv
    finish_image gunicorn:20 '{"Entrypoint":["/usr/bin/python3","-m","gunicorn"],"User":"999:999","Env":["PATH=/usr/sbin:/usr/bin:/sbin:/bin"],"WorkingDir":"/srv"}' "$2"
}
