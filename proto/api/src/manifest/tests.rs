//! Table-driven tests of invalid manifests and their error messages.

use std::collections::BTreeSet;

use super::*;
use crate::json::Json;

const GOOD: &str = "\
apiVersion: dray/v1
kind: Workload
metadata:
  name: redis
spec:
  type: service
  replicas: 1
  template:
    containers:
      - name: main
        image: redis:7
        resources:
          limits: {cpu: 500m, memory: 64Mi}
";

/// Returns a text's workloads with their defaults, or one line for each problem.
fn load_text(text: &str) -> Result<Vec<CheckedWorkload>, String> {
    let line = |Problem { position, field, text }| {
        let separator = if field.is_empty() { "" } else { ": " };
        format!("{}:{}: {field}{separator}{text}", position.line, position.column)
    };
    let mut workloads = Vec::new();
    let mut lines = Vec::new();

    for document in parse(text) {
        match document.map(|document| document.definition) {
            Ok(Definition::Workload(workload)) => workloads.push(check_workload(workload).unwrap()),
            Ok(_) => {}
            Err(problems) => lines.extend(problems.into_iter().map(line)),
        }
    }

    if lines.is_empty() { Ok(workloads) } else { Err(lines.join("\n")) }
}

#[test]
fn status_is_ignored() {
    let workloads = load_text(&format!("{GOOD}status: {{running: 1, more: [x]}}\n")).unwrap();
    assert_eq!(workloads, load_text(GOOD).unwrap());
}

#[test]
fn healthcheck_can_be_disabled() {
    let workloads = load_text(&format!("{GOOD}        healthcheck: {{disable: true}}\n")).unwrap();
    assert_eq!(
        workloads[0].spec.template.container().healthcheck,
        Some(dray_model::health::Health::Off)
    );
}

/// Invalid manifests: text to replace in `GOOD`, its replacement, and the expected first line of
/// the error.
const INVALID_CASES: &[(&str, &str, &str)] = &[
    // Unknown and missing fields.
    (
        "  replicas: 1",
        "  replcas: 1",
        "7:3: spec.replcas: unknown field; did you mean \"replicas\"?",
    ),
    (
        "        image: redis:7",
        "        imge: redis:7",
        "11:9: spec.template.containers[0].imge: unknown field; did you mean \"image\"?",
    ),
    (
        "    containers:",
        "    volumes: []\n    containers:",
        "9:5: spec.template.volumes: unknown field; declare each volume in the container that \
         mounts it: `volumes: [{ name: data, mountPath: /data, size: 1Gi }]`",
    ),
    (
        "{cpu: 500m, memory: 64Mi}",
        "{cpus: 1}",
        "13:20: spec.template.containers[0].resources.limits.cpus: unknown field; did you mean \
         \"cpu\"?",
    ),
    ("apiVersion: dray/v1\n", "", "1:1: apiVersion: missing required field"),
    (
        "        image: redis:7\n",
        "",
        "10:9: spec.template.containers[0].image: missing required field",
    ),
    ("metadata:\n  name: redis", "metadata: {}", "3:1: metadata.name: missing required field"),
    ("  replicas: 1", "  replicas: 1\n  replicas: 2", "8:3: spec.replicas: duplicate field"),
    // Wrong types.
    ("  replicas: 1", "  replicas: three", "7:13: spec.replicas: expected a non-negative integer"),
    ("  replicas: 1", "  replicas: -1", "7:13: spec.replicas: expected a non-negative integer"),
    ("  replicas: 1", "  replicas: 1.5", "7:13: spec.replicas: expected a non-negative integer"),
    ("  replicas: 1", "  replicas: [1]", "7:13: spec.replicas: expected a single value"),
    ("  replicas: 1", "  replicas: # none", "7:3: spec.replicas: missing value"),
    ("  name: redis", "  name:", "4:3: metadata.name: missing value; use \"\" for an empty string"),
    (
        "  type: service",
        "  type: servce",
        "6:9: spec.type: unknown value \"servce\"; did you mean \"service\"?",
    ),
    (
        "kind: Workload",
        "kind: Deployment",
        "2:7: kind: unknown value \"Deployment\"; use `apiVersion: dray/v1` and `kind: Workload`",
    ),
    (
        "  template:",
        "  migration: {mode: lazy}\n  template:",
        "8:21: spec.migration.mode: unknown value \"lazy\"; expected one of: auto, precopy, \
         stopcopy, postcopy, never",
    ),
    (
        "      - name: main",
        "      - name: main\n        command: redis-server",
        "11:18: spec.template.containers[0].command: expected a list: one `- item` per line, or \
         [item, item]; for example `command: [sh, -c, 'echo hello']`",
    ),
    (
        "      - name: main",
        "      - name: main\n        ports: [{port: 70000}]",
        "11:18: spec.template.containers[0].ports[0].port: expected an integer from 0 to 65535",
    ),
    // Probes.
    (
        "      - name: main",
        "      - name: main\n        healthcheck: {htp: {port: 80}}",
        "11:23: spec.template.containers[0].healthcheck.htp: unknown field; did you mean \"http\"?",
    ),
    (
        "      - name: main",
        "      - name: main\n        healthcheck: {http: {port: 80, pth: /}}",
        "11:40: spec.template.containers[0].healthcheck.http.pth: unknown field; did you mean \
         \"path\"?",
    ),
    (
        "      - name: main",
        "      - name: main\n        healthcheck: {tcp: {port: 70000}}",
        "11:29: spec.template.containers[0].healthcheck.tcp.port: expected an integer from 0 to \
         65535",
    ),
    (
        "      - name: main",
        "      - name: main\n        healthcheck: {tcp: {port: 80}, http: {port: 80}}",
        "11:40: spec.template.containers[0].healthcheck.http: can't be combined with `tcp`",
    ),
    (
        "      - name: main",
        "      - name: main\n        livenessProbe: {interval: 5s}",
        "11:9: spec.template.containers[0].livenessProbe: missing check type; set one of http, \
         tcp, exec, grpc",
    ),
    (
        "      - name: main",
        "      - name: main\n        healthcheck: nope",
        "11:22: spec.template.containers[0].healthcheck: expected a mapping: one `name: value` \
         per line; for example `healthcheck: { tcp: { port: 8080 } }`, or `healthcheck: { \
         disable: true }`",
    ),
    (
        "      - name: main",
        "      - name: main\n        healthcheck: {tcp: {port: 80}, timeout: 1m}",
        "11:40: spec.template.containers[0].healthcheck.timeout: 1m must not be longer than the \
         interval (10s)",
    ),
    // Validation errors.
    (
        "apiVersion: dray/v1",
        "apiVersion: v1",
        "1:1: apiVersion: unsupported value \"v1\": must be dray/v1",
    ),
    (
        "  replicas: 1",
        "  replicas: 99999",
        "7:3: spec.replicas: 99999 exceeds the maximum of 10000",
    ),
    (
        "  name: redis",
        "  name: Redis",
        "4:3: metadata.name: invalid name \"Redis\": must be 1 to 52 characters of a-z, 0-9 and \
         '-', starting and ending with a letter or digit",
    ),
    (
        "cpu: 500m",
        "cpu: lots",
        "13:20: spec.template.containers[0].resources.limits.cpu: invalid CPU quantity \"lots\": \
         use a value such as 250m, 1 or 1.5",
    ),
    (
        "memory: 64Mi",
        "memory: 0",
        "13:31: spec.template.containers[0].resources.limits.memory: 0 is out of range: use 4Mi \
         to 64Ti",
    ),
    (
        "  template:",
        "  migration: {timeout: 5}\n  template:",
        "8:24: spec.migration.timeout: invalid duration \"5\": use a value such as 250ms, 10s or \
         1m 30s",
    ),
    (
        "  name: redis",
        "  name: redis\n  labels: {a.b/c: \"x y\"}",
        "5:12: metadata.labels.a.b/c: invalid label value \"x y\": must be at most 63 characters \
         of a-z, A-Z, 0-9, '-', '_' and '.'",
    ),
    (
        "      - name: main",
        "      - name: main\n        env: [{name: A, value: 1}, {name: A}]",
        "11:37: spec.template.containers[0].env[1].name: \"A\" is set twice",
    ),
    // Not YAML, or not a manifest.
    (
        "    containers:",
        "\tcontainers:",
        "9:1: this line is indented with a tab; YAML allows only spaces",
    ),
    (
        "metadata:",
        "metadata: *nope",
        "3:11: invalid YAML: while parsing node, found unknown anchor",
    ),
    (GOOD, "just text", "1:1: expected a mapping: one `name: value` per line"),
    (GOOD, "[1, 2]", "1:1: expected a mapping: one `name: value` per line"),
    (GOOD, "{", "1:1: invalid YAML: unclosed bracket '{'"),
];

#[test]
fn errors_name_file_position_and_field() {
    let mismatch = |(line, with, expected): &(&str, &str, &str)| {
        let problems = load_text(&GOOD.replace(line, with)).expect_err(expected);
        (problems.lines().next() != Some(expected))
            .then(|| format!("wanted {expected}\n   got {problems}"))
    };
    let mismatches: Vec<String> = INVALID_CASES.iter().filter_map(mismatch).collect();
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[test]
fn enum_values_are_case_insensitive() {
    let with = |values: &str| {
        load_text(&GOOD.replace("        resources:", &format!("{values}\n        resources:")))
    };
    let canonical = with(
        "        imagePullPolicy: ifNotPresent\n        ports: [{name: a, port: 1, protocol: udp}]",
    );
    let kubernetes = with(
        "        imagePullPolicy: 'IfNotPresent'\n        ports: [{name: a, port: 1, protocol: UDP}]",
    );
    assert_eq!(kubernetes.unwrap(), canonical.unwrap());
}

#[test]
fn one_attempt_names_every_kubernetes_and_compose_field() {
    let problems = load_text(
        "apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  strategy: {type: RollingUpdate}
  template:
    spec:
      containers:
        - image: nginx
          environment: {A: b}
          ports: [{containerPort: 80}]
          volumeMounts: [{name: data, mountPath: /data}]
          readinessProbe: {httpGet: {port: 80}, periodSeconds: 5}
",
    )
    .unwrap_err();

    for advice in [
        "`kind: Workload`",
        "`update:",
        "directly under `template`",
        "`env:",
        "`port`",
        "`volumes:",
        "`http`",
        "`interval`",
    ] {
        assert!(problems.contains(advice), "no {advice} in\n{problems}");
    }
}

#[test]
fn service_is_told_where_its_name_and_ports_go() {
    let service = "{apiVersion: v1, kind: Service, metadata: {name: db}}";
    let problems = load_text(service).unwrap_err();

    for advice in ["Name the workload like the Service", "clients must use the `targetPort`"] {
        assert!(problems.contains(advice), "{problems}");
    }
}

#[test]
fn guessed_container_fields_get_a_working_example() {
    for (guess, advice) in [
        ("port: 80", "`ports: [{ port: 80 }]`"),
        ("memory: 1Gi", "`resources: { limits:"),
        ("mounts: []", "`volumes: [{ name: data"),
        ("entrypoint: sh", "`command: [sh, -c]`"),
        ("allowRseq: true", "move it into `securityContext`"),
        ("cpuBaseline: native", "move it into `spec.template`"),
        ("healthcheck: {http: /healthz}", "`http: { path: /healthz, port: 80 }`"),
        ("livenessProbe: {tcp: 80}", "`tcp: { port: 5432 }`"),
        ("healthcheck: {exec: {command: [CMD-SHELL, date]}}", "use [sh, -c, '...']"),
        ("healthcheck: {exec: {command: [CMD, date]}}", "remove CMD"),
        ("healthcheck: {exec: {command: [redis-cli ping]}}", "one item per argument"),
        ("volumes: [{name: a, mountPath: /a, size: 5GB}]", "invalid size \"5GB\""),
        ("lifecycle: {preStop: {sleep: {seconds: 5}}}", "`sleep: 5s`"),
        ("volumes: [{name: a, mountPath: /a, accessModes: []}]", "remove it"),
    ] {
        let text =
            GOOD.replace("        resources:", &format!("        {guess}\n        resources:"));
        let problems = load_text(&text).unwrap_err();
        assert!(problems.contains(advice), "no {advice} in\n{problems}");
    }
}

#[test]
fn container_fields_on_the_workload_are_reported_together() {
    let misplaced = "  healthCheck: {}\n  environment: {}\n  deploy: {}\n  template:\n    restart: {}\n    startupProbe: {}";
    let problems = load_text(&GOOD.replace("  template:", misplaced)).unwrap_err();
    for advice in [
        "spec.healthCheck: unknown field; move it into a container",
        "spec.environment: unknown field; use `env:",
        "spec.deploy: unknown field; use `spec.replicas`",
        "spec.template.startupProbe: unknown field; use `startPeriod",
        "go in `spec.template.containers`",
    ] {
        assert!(problems.contains(advice), "no {advice} in\n{problems}");
    }

    assert!(!problems.contains("template.restart:"), "{problems}");
}

#[test]
fn problems_in_init_containers_have_their_own_path() {
    let text = GOOD.replace(
        "    containers:",
        "    initContainers: [{name: setup, image: ''}]\n    containers:",
    );
    let problems = load_text(&text.replace("redis:7", "''")).unwrap_err();
    assert!(problems.contains("9:36: spec.template.initContainers[0].image"), "{problems}");
    assert!(problems.contains("12:9: spec.template.containers[0].image"), "{problems}");
}

#[test]
fn rejects_yaml_bombs_quickly() {
    let bomb: String = (1..30)
        .map(|i| format!("a{i}: &a{i} [{}]\n", vec![format!("*a{}", i - 1); 9].join(",")))
        .collect();
    let bomb = format!("a0: &a0 [x,x,x,x,x,x,x,x,x]\n{bomb}");
    let labels = "metadata:\n  name: redis\n  labels: {a: &x b, c: *x}";
    let started = std::time::Instant::now();

    for text in [
        format!("{bomb}{GOOD}"),
        "[".repeat(1_000_000),
        format!("a: {}", "[1],".repeat(900_000)),
        "- ".repeat(100_000),
        "a:\n".repeat(1_000_000),
        format!("{}: 1\n", "x".repeat(3_000_000)),
    ] {
        let problem = load_text(&text).unwrap_err();
        assert!(problem.starts_with(|c: char| c.is_ascii_digit()), "{problem:.200}");
    }

    assert!(started.elapsed() < std::time::Duration::from_secs(20), "{:?}", started.elapsed());
    // Ordinary use of an alias is accepted.
    assert!(load_text(&GOOD.replace("metadata:\n  name: redis", labels)).is_ok());
}

/// Returns the JSON pointers of all mappings in a document.
fn mappings(value: &serde_json::Value, place: &str) -> Vec<String> {
    let within = |key: String, value| mappings(value, &format!("{place}/{key}"));
    match value {
        serde_json::Value::Object(fields) => {
            let below = fields.iter().flat_map(|(key, value)| within(key.clone(), value));
            std::iter::once(place.to_owned()).chain(below).collect()
        }
        serde_json::Value::Array(items) => {
            items.iter().enumerate().flat_map(|(i, value)| within(i.to_string(), value)).collect()
        }
        _ => Vec::new(),
    }
}

/// The mutually exclusive check types of a probe. The manifest reference shows one and only
/// mentions the others.
const CHECKS: [&str; 6] = ["sleep", "http", "tcp", "exec", "grpc", "disable"];

/// A field name that resembles no other.
const UNKNOWN: &str = "????????";

/// Returns the reference manifest: the first YAML block of `docs/manifest.md`.
fn reference() -> &'static str {
    let (_, after) = include_str!("../../../../docs/manifest.md").split_once("```yaml\n").unwrap();
    after.split_once("```").unwrap().0
}

/// Adds an unknown field to each mapping, and takes the list of valid fields from the resulting
/// error.
#[test]
fn manifest_reference_covers_every_field() {
    // The first manifest is a service. The others show fields that services don't have.
    let manifests = reference().split("\n---\n");
    let manifests: Vec<serde_json::Value> =
        manifests.map(|manifest| serde_saphyr::from_str(manifest).unwrap()).collect();

    // These have the same fields as `containers` and `healthcheck`.
    let is_repeat =
        |place: &str| ["/initContainers/", "Probe"].iter().any(|name| place.contains(name));
    for (page, place) in manifests
        .iter()
        .flat_map(|page| mappings(page, "").into_iter().map(move |place| (page, place)))
    {
        if is_repeat(&place) {
            continue;
        }

        // Combine the fields of all list items: an env var has only one of value, secret and
        // config, and only a sidecar has a restart policy.
        let parent = place.rsplit_once('/').map_or("", |(parent, _)| parent);
        let items = manifests.iter().filter_map(|page| page.pointer(parent)?.as_array()).flatten();
        let all = manifests.iter().filter_map(|page| page.pointer(&place)).chain(items);
        let all = all.filter_map(serde_json::Value::as_object);
        let described: BTreeSet<&String> = all.flat_map(serde_json::Map::keys).collect();

        let mut other = page.clone();
        let fields = other.pointer_mut(&place).and_then(serde_json::Value::as_object_mut).unwrap();
        fields
            .insert(UNKNOWN.into(), fields.values().next().cloned().unwrap_or_else(|| "?".into()));

        let problems = load_text(&other.to_string()).err().unwrap_or_default();
        // Labels and counted resources may have any name.
        let Some((_, known)) = problems.split_once("unknown field; expected one of: ") else {
            continue;
        };

        let has = |field: &str| described.iter().any(|known| *known == field);
        let asks = CHECKS.iter().any(|check| has(check));
        for field in known.split(", ").filter(|field| !asks || !CHECKS.contains(field)) {
            // Users don't write these; `get -o yaml` adds them.
            assert!(
                has(field) || ["status", "etag", "createdAt"].contains(&field),
                "{place} lacks {field}"
            );
        }
    }
}

#[test]
fn manifest_reference_shows_defaults() {
    fn check(default: &serde_json::Value, shown: &serde_json::Value, place: &str) {
        match default {
            serde_json::Value::Object(fields) => {
                for (key, value) in fields.iter() {
                    check(value, &shown[key], &format!("{place}/{key}"));
                }
            }
            serde_json::Value::Array(items) => {
                for (i, value) in items.iter().enumerate() {
                    check(value, &shown[i], &format!("{place}/{i}"));
                }
            }
            default => assert_eq!(default, shown, "{place}"),
        }
    }

    let shown = load_text(reference()).unwrap().remove(0);
    let small = "{apiVersion: dray/v1, kind: Workload, metadata: {name: redis}, spec: {template: \
        {containers: [{image: 'redis:7'}]}}}";
    let small = load_text(small).unwrap().remove(0);
    let json = |workload: CheckedWorkload| {
        serde_json::to_value(Json::of(&spec::write(workload.spec))).unwrap()
    };
    check(&json(small), &json(shown), "");
}

#[test]
fn errors_never_leak_secret_values() {
    for (body, problem) in [
        ("dta: {a: hunter2}", "4:1: dta: unknown field"),
        ("data: hunter2", "4:7: data: expected a mapping"),
        ("data: {a: 'hunter2}", "4:"),
        ("data: {a=hunter2: x}", "keys must be valid file names"),
        ("binaryData: {a: hunter2}", "binaryData.a: invalid base64"),
        ("data: {a: hunter2}\nbinaryData: {a: AAAA}", "binaryData.a: key is also set in `data`"),
    ] {
        let message = load_text(&format!(
            "apiVersion: dray/v1\nkind: Secret\nmetadata: {{name: a}}\n{body}\n"
        ))
        .unwrap_err();
        assert!(message.contains(problem) && !message.contains("hunter2"), "{message}");
    }
}

#[test]
fn huge_inputs_are_refused_early() {
    let overflow = GOOD.replace("replicas: 1", "update: {minReady: 18446744073709551615s 1000ms}");
    assert!(load_text(&overflow).unwrap_err().contains("spec.update.minReady: invalid duration"));
    let arguments = format!("{GOOD}        args: [{}]\n", "a,".repeat(1025));
    assert!(load_text(&arguments).unwrap_err().ends_with("args: must have at most 1024 items"));
    assert!(load_text(&"--- {a: 1}\n".repeat(1001)).unwrap_err().ends_with("in several parts"));
}

#[test]
fn typos_do_not_echo_secret_values() {
    for data in ["{key:hunter2}", "{key: a,hunter2}"] {
        let text =
            format!("apiVersion: dray/v1\nkind: Secret\nmetadata: {{name: a}}\ndata: {data}\n");
        let error = load_text(&text).unwrap_err();
        assert!(error.contains("data: missing value") && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn splits_document_index_from_field() {
    assert_eq!(split_field("documents[12].spec.ports[0]"), Some((12, "spec.ports[0]")));
    assert_eq!(split_field("documents[0]"), Some((0, "")));
    assert_eq!(split_field("project"), None);
}
