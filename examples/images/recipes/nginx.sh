# shellcheck shell=bash
# nginx with two workers, and the load generator wrk.

packages_nginx=(nginx wrk)

image_nginx() {
    local layer=$1
    install_programs "$layer" usr/sbin/nginx usr/bin/wrk
    mkdir -p "$layer"/etc/nginx "$layer"/var/log/nginx "$layer"/srv/www
    cp "$packages/etc/nginx/mime.types" "$layer/etc/nginx/"
    echo "Hello from Dray." >"$layer/srv/www/index.html"
    head -c 262144 /dev/zero | tr '\0' 'd' >"$layer/srv/www/large.txt"
    cat >"$layer/etc/nginx/nginx.conf" <<'EOF'
user nginx nginx;
daemon off;
worker_processes 2;
pid /run/nginx.pid;
error_log stderr;
events { worker_connections 2048; }
http {
    include mime.types;
    access_log /var/log/nginx/access.log;
    keepalive_requests 1000000000;
    keepalive_timeout 600s;
    sendfile on;
    server {
        listen 80 backlog=2048;
        root /srv/www;
        location = /status { stub_status; }
    }
}
EOF
    add_user "$layer" nginx /var/lib/nginx
    add_layer "$layer" var/lib/nginx
    finish_image nginx:1 '{"Entrypoint":["/usr/sbin/nginx"],"Env":["PATH=/usr/sbin:/usr/bin:/sbin:/bin"],"WorkingDir":"/","ExposedPorts":{"80/tcp":{}},"StopSignal":"SIGQUIT"}' "$2"
}
