# A project that includes another one, and calls a third over an external network.
include: [auth/compose.yaml]
services:
  kong:
    image: app:1
    environment: { NAME: kong, CALLS: "http://auth http://mail http://db.gitea" }
    external_links: ["mailer:mail"]
    networks: [default, shared]
    ports: ["28120:80"]
    depends_on: [auth]
networks:
  shared: { external: true }
