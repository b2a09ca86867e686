//! Compose projects, converted to manifests and validated. The input's parts are the project's
//! [`FILES`].

use anyhow::Result;

use crate::{parts, scratch};

const FILES: [&str; 4] = ["compose.yaml", "compose.override.yaml", ".env", "base.yaml"];

const PROJECT: [&str; 4] = [
    r#"name: shop
x-defaults: &defaults { restart: unless-stopped, stop_grace_period: 1m30s }
services:
  web:
    <<: *defaults
    image: "nginx:${TAG:-1.27}"
    command: sh -c 'echo "$$HOME" ${GREETING:?missing}'
    ports: ["8080:80", "9000-9001:90-91/udp", { target: 443, published: "8443" }]
    env_file: [.env]
    depends_on: { db: { condition: service_healthy } }
    volumes: ["./base.yaml:/etc/base.yaml:ro"]
    tmpfs: ["/run:size=16m"]
    ulimits: { nofile: { soft: 1024, hard: 4096 } }
    deploy:
      replicas: 2
      resources: { limits: { cpus: "0.5", memory: 1.5g } }
      update_config: { parallelism: 1, order: start-first }
  db:
    extends: { file: base.yaml, service: database }
    volumes: [{ type: volume, source: data, target: /data }]
    secrets: [password]
    configs: [{ source: settings, target: /etc/settings, mode: 0440 }]
  sidecar: { image: busybox, network_mode: "service:db", user: "1:2", cap_drop: [ALL] }
volumes: { data: {} }
secrets: { password: { file: .env } }
configs: { settings: { content: "a=${TAG}" } }
"#,
    "services:\n  web:\n    ports: !override [\"8081:80\"]\n    tmpfs: !reset []\n    environment: [A=b]\n",
    "TAG=1.28 # comment\nexport GREETING=\"hello\\n${TAG}\"\nQUOTED='a b'\n",
    "services:\n  database:\n    image: redis:7\n    healthcheck: { test: [CMD, redis-cli, ping], interval: 2s, retries: 3 }\n",
];

pub fn run(input: &[u8]) -> Result<()> {
    scratch::confined(|dir| {
        let mut paths = Vec::new();
        for (name, content) in FILES.iter().zip(parts::split(input)) {
            std::fs::write(dir.join(name), content)?;
            paths.push(dir.join(name).display().to_string());
        }
        paths.truncate(2);
        clusterctl::validate_files(&paths)
    })
}

#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    vec![
        parts::join(PROJECT.map(Vec::from)),
        b"services:\n  a:\n    image: a\n    build: .\n".to_vec(),
    ]
}
