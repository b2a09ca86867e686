services:
  auth:
    image: app:1
    environment: { NAME: "${AUTH_NAME}" }
