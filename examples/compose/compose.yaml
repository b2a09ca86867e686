name: visits
services:
  web:
    image: redis:7                        # this image also has a small web server
    entrypoint: httpd -f -p 8000 -h /site
    stop_signal: SIGKILL
    volumes: ["./count.sh:/site/cgi-bin/index.cgi:ro"]
    ports: ["${PORT:-8000}:8000"]
    depends_on:
      db: { condition: service_healthy }
  db:
    image: redis:7
    healthcheck: { test: redis-cli ping }
