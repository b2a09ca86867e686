services:
  cpu:
    image: app:1
    environment: { NAME: replaced, CALLS: "file:/model" }
    volumes: ["./model:/model:ro"]
  cuda:
    image: app:1
    gpus: all
