# The web server serves files that the application writes to a volume of both.
services:
  app:
    image: app:1
    command: sh -c 'echo installed >/var/www/html/state; exec serve'
    environment: { NAME: fpm, LISTEN: 9000 }
    volumes: ["html:/var/www/html"]
  web:
    image: app:1
    environment: { NAME: web, CALLS: "http://app:9000 file:/srv/html/state" }
    volumes: ["html:/srv/html:ro"]
    ports: ["28105:80"]
    depends_on: [app]
volumes:
  html:
    x-dray: { size: 64Mi }
