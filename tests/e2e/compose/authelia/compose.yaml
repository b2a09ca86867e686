# Secrets from a file, from a variable and from the cluster, and a config in the file itself.
services:
  authelia:
    image: app:1
    user: "1000"
    environment:
      NAME: authelia
      LISTEN: 9091
      CALLS: redis://sessions file:/run/secrets/jwt file:/run/secrets/session file:/run/secrets/smtp_login file:/run/secrets/roots file:/config/rules
    secrets:
      - jwt
      - smtp_login
      - { source: session_key, target: session, uid: "1000", mode: 0400 }
      - { source: jwt, target: roots, mode: 0400 }
    configs:
      - { source: rules, target: /config/rules }
    ports: ["28113:9091"]
  sessions:
    image: redis:7
secrets:
  jwt: { file: ./jwt.txt }
  session_key: { environment: SESSION_KEY }
  smtp_login: { external: true }
configs:
  rules:
    content: ${POLICY:-deny}
