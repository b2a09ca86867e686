# Aliases with dots, and an image whose Dockerfile is in this file.
services:
  web:
    image: app:1
    environment: [NAME=jitsi, "CALLS=http://xmpp.meet.jitsi env:NOT_SET_ANYWHERE", NOT_SET_ANYWHERE]
    ports: ["28117:80"]
    networks:
      meet.jitsi:
  prosody:
    build:
      dockerfile_inline: |
        FROM app:1
        ENV NAME=prosody
    networks:
      meet.jitsi:
        aliases: [xmpp.meet.jitsi]
networks:
  meet.jitsi:
