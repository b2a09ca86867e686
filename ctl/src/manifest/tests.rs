//! Table-driven tests of invalid manifests and their error messages.

use super::*;
use std::collections::BTreeSet;
use std::path::Path;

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

/// Writes `files` to a temporary directory and loads `arguments` from it. Paths in errors are relative to
/// that directory.
fn load_files(files: &[(&str, &str)], arguments: &[&str]) -> Result<Vec<WorkloadDocument>, String> {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let arguments: Vec<String> =
        arguments.iter().map(|name| dir.path().join(name).display().to_string()).collect();
    let shown =
        |problems: ManifestProblems| problems.to_string().replace(&format!("{}/", dir.path().display()), "");
    load(&arguments, &Default::default()).map(|all| all.workloads).map_err(shown)
}

fn load_text(text: &str) -> Result<Vec<WorkloadDocument>, String> {
    load_files(&[("a.yaml", text)], &["a.yaml"])
}

fn names(documents: &[WorkloadDocument]) -> Vec<&str> {
    documents.iter().map(|document| document.manifest.metadata.name.as_str()).collect()
}

#[test]
fn status_is_ignored() {
    let documents = load_text(&format!("{GOOD}status: {{running: 1, more: [x]}}\n")).unwrap();
    assert_eq!(documents[0].manifest, load_text(GOOD).unwrap()[0].manifest);
}

/// Invalid manifests: text to replace in `GOOD`, its replacement, and the expected first line of the error.
const INVALID_CASES: &[(&str, &str, &str)] = &[
    // Unknown and missing fields.
    ("  replicas: 1", "  replcas: 1", "7:3: spec.replcas: unknown field; did you mean \"replicas\"?"),
    (
        "        image: redis:7",
        "        imge: redis:7",
        "11:9: spec.template.containers[0].imge: unknown field; did you mean \"image\"?",
    ),
    (
        "    containers:",
        "    volumes: []\n    containers:",
        "9:5: spec.template.volumes: unknown field; declare each volume in the container that mounts it: `volumes: [{ name: data, mountPath: /data, size: 1Gi }]`",
    ),
    (
        "{cpu: 500m, memory: 64Mi}",
        "{cpus: 1}",
        "13:20: spec.template.containers[0].resources.limits.cpus: unknown field; did you mean \"cpu\"?",
    ),
    ("apiVersion: dray/v1\n", "", "1:1: apiVersion: missing required field"),
    ("        image: redis:7\n", "", "10:9: spec.template.containers[0].image: missing required field"),
    ("metadata:\n  name: redis", "metadata: {}", "3:1: metadata.name: missing required field"),
    ("  replicas: 1", "  replicas: 1\n  replicas: 2", "8:3: spec.replicas: duplicate field"),
    // Wrong types.
    ("  replicas: 1", "  replicas: three", "7:13: spec.replicas: expected a non-negative integer"),
    ("  replicas: 1", "  replicas: -1", "7:13: spec.replicas: expected a non-negative integer"),
    ("  replicas: 1", "  replicas: 1.5", "7:13: spec.replicas: expected a non-negative integer"),
    ("  replicas: 1", "  replicas: [1]", "7:13: spec.replicas: expected a single value"),
    ("  replicas: 1", "  replicas: # none", "7:11: spec.replicas: missing value"),
    ("  name: redis", "  name:", "4:7: metadata.name: missing value; use \"\" for an empty string"),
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
        "8:21: spec.migration.mode: unknown value \"lazy\"; expected one of: auto, precopy, stopcopy, postcopy, never",
    ),
    (
        "      - name: main",
        "      - name: main\n        command: redis-server",
        "11:18: spec.template.containers[0].command: expected a list: one `- item` per line, or [item, item]; for example `command: [sh, -c, 'echo hello']`",
    ),
    (
        "      - name: main",
        "      - name: main\n        ports: [{port: 70000}]",
        "11:24: spec.template.containers[0].ports[0].port: expected an integer from 0 to 65535",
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
        "11:40: spec.template.containers[0].healthcheck.http.pth: unknown field; did you mean \"path\"?",
    ),
    (
        "      - name: main",
        "      - name: main\n        healthcheck: {tcp: {port: 70000}}",
        "11:35: spec.template.containers[0].healthcheck.tcp.port: expected an integer from 0 to 65535",
    ),
    (
        "      - name: main",
        "      - name: main\n        healthcheck: {tcp: {port: 80}, http: {port: 80}}",
        "11:22: spec.template.containers[0].healthcheck: both http and tcp are set; a probe must have exactly one check type",
    ),
    (
        "      - name: main",
        "      - name: main\n        livenessProbe: {interval: 5s}",
        "11:24: spec.template.containers[0].livenessProbe: missing check type; set one of http, tcp, exec, grpc",
    ),
    (
        "      - name: main",
        "      - name: main\n        healthcheck: nope",
        "11:22: spec.template.containers[0].healthcheck: invalid value \"nope\": expected a probe such as {tcp: {port: 8080}}, or none",
    ),
    (
        "      - name: main",
        "      - name: main\n        healthcheck: {tcp: {port: 80}, timeout: 1m}",
        "11:40: spec.template.containers[0].healthcheck.timeout: 1m must not be longer than the interval (10s)",
    ),
    // Validation errors.
    ("apiVersion: dray/v1", "apiVersion: v1", "1:1: apiVersion: unsupported version \"v1\": must be dray/v1"),
    ("  replicas: 1", "  replicas: 99999", "7:3: spec.replicas: 99999 exceeds the maximum of 10000"),
    (
        "  name: redis",
        "  name: Redis",
        "4:3: metadata.name: invalid name \"Redis\": must be 1 to 52 characters of a-z, 0-9 and '-', starting and ending with a letter or digit",
    ),
    (
        "cpu: 500m",
        "cpu: lots",
        "13:25: spec.template.containers[0].resources.limits.cpu: invalid CPU quantity \"lots\": use a value such as 250m, 1 or 1.5",
    ),
    (
        "memory: 64Mi",
        "memory: 0",
        "13:31: spec.template.containers[0].resources.limits.memory: 0 is out of range: use 4Mi to 64Ti",
    ),
    (
        "  template:",
        "  migration: {timeout: 5}\n  template:",
        "8:24: spec.migration.timeout: invalid duration \"5\": use a value such as 250ms, 10s or 1m 30s",
    ),
    (
        "  name: redis",
        "  name: redis\n  labels: {a.b/c: \"x y\"}",
        "5:12: metadata.labels.a.b/c: invalid label value \"x y\": must be at most 63 characters of a-z, A-Z, 0-9, '-', '_' and '.'",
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
        "9:2: invalid YAML: tabs disallowed within this context (block indentation)",
    ),
    ("metadata:", "metadata: *nope", "3:11: invalid YAML: while parsing node, found unknown anchor"),
    (GOOD, "just text", "1:1: expected a mapping: one `name: value` per line"),
    (GOOD, "[1, 2]", "1:1: expected a mapping: one `name: value` per line"),
    (GOOD, "{", "1:1: invalid YAML: unclosed bracket '{'"),
];

#[test]
fn errors_name_file_position_and_field() {
    for (line, with, expected) in INVALID_CASES {
        let problem = load_text(&GOOD.replace(line, with)).expect_err(expected);
        assert_eq!(problem.lines().next(), Some(format!("a.yaml:{expected}").as_str()), "\n{problem}");
    }
}

#[test]
fn enum_values_are_case_insensitive() {
    let with = |values: &str| {
        load_text(&GOOD.replace("        resources:", &format!("{values}\n        resources:")))
    };
    let canonical =
        with("        imagePullPolicy: ifNotPresent\n        ports: [{name: a, port: 1, protocol: udp}]");
    let kubernetes =
        with("        imagePullPolicy: 'IfNotPresent'\n        ports: [{name: a, port: 1, protocol: UDP}]");
    assert_eq!(kubernetes.unwrap()[0].manifest, canonical.unwrap()[0].manifest);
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
fn guessed_container_fields_get_a_working_example() {
    for (guess, advice) in [
        ("port: 80", "`ports: [{ port: 80 }]`"),
        ("memory: 1Gi", "`resources: { limits:"),
        ("mounts: []", "`volumes: [{ name: data"),
        ("entrypoint: sh", "`command: [sh, -c]`"),
        ("healthcheck: {http: /healthz}", "`http: { path: /healthz, port: 80 }`"),
        ("livenessProbe: {tcp: 80}", "`tcp: { port: 5432 }`"),
        ("healthcheck: {exec: {command: [CMD-SHELL, date]}}", "use [sh, -c, '...']"),
        ("healthcheck: {exec: {command: [CMD, date]}}", "remove CMD"),
        ("healthcheck: {exec: {command: [redis-cli ping]}}", "one item per argument"),
        ("volumes: [{name: a, mountPath: /a, size: 5GB}]", "invalid size \"5GB\""),
        ("volumes: [{name: a, mountPath: /a, accessModes: []}]", "remove it"),
    ] {
        let text = GOOD.replace("        resources:", &format!("        {guess}\n        resources:"));
        let problems = load_text(&text).unwrap_err();
        assert!(problems.contains(advice), "no {advice} in\n{problems}");
    }
}

#[test]
fn container_fields_on_the_workload_are_reported_together() {
    let misplaced =
        "  healthCheck: {}\n  environment: {}\n  deploy: {}\n  template:\n    restart: {}\n    health: {}";
    let problems = load_text(&GOOD.replace("  template:", misplaced)).unwrap_err();
    for advice in [
        "spec.healthCheck: unknown field; move it into a container",
        "spec.environment: unknown field; use `env:",
        "spec.deploy: unknown field; use `spec.replicas`",
        "spec.template.health: unknown field; use `healthcheck`",
        "go in `spec.template.containers`",
    ] {
        assert!(problems.contains(advice), "no {advice} in\n{problems}");
    }
    assert!(!problems.contains("template.restart:"), "{problems}");
}

#[test]
fn problems_in_init_containers_have_their_own_path() {
    let text =
        GOOD.replace("    containers:", "    initContainers: [{name: setup, image: ''}]\n    containers:");
    let problems = load_text(&text.replace("redis:7", "''")).unwrap_err();
    assert!(problems.contains("9:36: spec.template.initContainers[0].image"), "{problems}");
    assert!(problems.contains("12:9: spec.template.containers[0].image"), "{problems}");
}

#[test]
fn error_shows_source_snippet() {
    let problem = load_text(&GOOD.replace("replicas: 1", "replcas: 1 \u{1b}[31m")).unwrap_err();
    assert!(!problem.contains('\u{1b}'), "{problem}");
    let problem = load_text(&GOOD.replace("replicas", "replcas")).unwrap_err();
    let shown = "\n  7 |   replcas: 1\n    |   ^^^^^^^";
    assert!(problem.ends_with(shown), "{problem}");
}

#[test]
fn long_snippet_is_cropped() {
    let filler = "x".repeat(1_000_000);
    let problem = load_text(&format!("{{apiVersion: dray/v1, {filler}: 1}}")).unwrap_err();
    assert!(problem.len() < 2_000, "{}", problem.len());
    let snippet = problem.lines().last().unwrap();
    assert!(snippet.len() < 200, "{snippet}");
}

#[test]
fn multi_document_file_keeps_order_and_line_numbers() {
    let second = GOOD.replace("name: redis", "name: web");
    let text = format!("# head\n{GOOD}---\n---\n# only a comment\n---\n{second}...\n");
    let documents = load_text(&text).unwrap();
    assert_eq!(names(&documents), ["redis", "web"]);
    let problem = load_text(&text.replace("name: web", "name: We_b")).unwrap_err();
    assert!(problem.starts_with("a.yaml:22:3: metadata.name: invalid name \"We_b\""), "{problem}");
    let problem = load_text(&format!("{GOOD}---\n{}", second.replace("replicas", "replica"))).unwrap_err();
    assert!(problem.starts_with("a.yaml:21:3: spec.replica: unknown field"), "{problem}");
}

#[test]
fn reports_errors_from_all_files() {
    let bad = GOOD.replace("replicas: 1", "replicas: x").replace("name: redis", "name: web");
    let worse = GOOD.replace("redis:7", "\"\"").replace("name: redis", "name: Web");
    let problem = load_files(&[("a.yaml", &bad), ("b.yml", GOOD), ("c.json", &worse)], &["."]).unwrap_err();
    let firsts: Vec<&str> =
        problem.lines().filter(|line| line.contains(": spec") || line.contains(": meta")).collect();
    assert_eq!(firsts.len(), 3, "{problem}");
    assert!(problem.ends_with("3 problems; nothing was changed"), "{problem}");
}

#[test]
fn rejects_duplicate_workload_name() {
    let problem = load_files(&[("a.yaml", GOOD), ("b.yaml", GOOD)], &["a.yaml", "b.yaml"]).unwrap_err();
    let expected = "b.yaml:4:3: metadata.name: \"redis\" is already defined at a.yaml:4";
    assert!(problem.starts_with(expected), "{problem}");
}

#[test]
fn directory_is_read_alphabetically() {
    let named = |name: &str| GOOD.replace("name: redis", &format!("name: {name}"));
    let (b, a, j) = (named("b"), named("a"), named("j"));
    let json = serde_json::to_string(&load_text(&j).unwrap()[0].manifest).unwrap();
    let files = [
        ("2.yml", b.as_str()),
        ("1.yaml", a.as_str()),
        ("3.json", json.as_str()),
        ("notes.txt", "not a manifest"),
        ("sub/4.yaml", "not read"),
    ];
    assert_eq!(names(&load_files(&files, &["."]).unwrap()), ["a", "b", "j"]);
    let problem = load_files(&[("x.txt", "")], &["."]).unwrap_err();
    assert!(problem.contains("contains no *.yaml, *.yml or *.json"), "{problem}");
}

#[test]
fn reports_empty_and_unreadable_files() {
    assert!(load_text("").unwrap_err().contains("a.yaml: no manifests found"));
    assert!(load_text("# nothing\n---\n---\n").unwrap_err().contains("no manifests found"));
    let problem = load_files(&[], &["none.yaml"]).unwrap_err();
    assert!(problem.starts_with("none.yaml: failed to open file: No such file"), "{problem}");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.yaml");
    std::fs::write(&path, [b'a', b'\n', b'b', 0xff]).unwrap();
    let problem = load(&[path.display().to_string()], &Default::default()).unwrap_err().to_string();
    assert!(problem.ends_with("a.yaml:2: invalid UTF-8"), "{problem}");
}

#[test]
fn rejects_oversized_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.yaml");
    std::fs::File::create(&path).unwrap().set_len(100 << 30).unwrap();
    let problem = load(&[path.display().to_string()], &Default::default()).unwrap_err().to_string();
    assert!(problem.ends_with("file exceeds the manifest size limit of 4 MiB"), "{problem}");
}

#[test]
fn rejects_yaml_bombs_quickly() {
    let bomb: String =
        (1..30).map(|i| format!("a{i}: &a{i} [{}]\n", vec![format!("*a{}", i - 1); 9].join(","))).collect();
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
        assert!(problem.starts_with("a.yaml:"), "{problem:.200}");
    }
    assert!(started.elapsed() < std::time::Duration::from_secs(20), "{:?}", started.elapsed());
    // Ordinary use of an alias is accepted.
    assert!(load_text(&GOOD.replace("metadata:\n  name: redis", labels)).is_ok());
}

#[test]
fn server_side_errors_get_positions() {
    let documents = load_text(GOOD).unwrap();
    for (field, line) in [
        ("spec.template.containers[0].image", "a.yaml:11:9"),
        ("spec.template.containers[0].resources.requests.cpu", "a.yaml:12:9"),
        ("spec.onNodeLoss", "a.yaml:5:1"),
        ("elsewhere", "a.yaml:1:1"),
    ] {
        let problem = documents[0].problem(field, "is bad").to_string();
        assert!(problem.contains(&format!("{line}: {field}: is bad")), "{problem}");
    }
}

#[test]
fn examples_are_valid() {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
    load(&[examples.display().to_string()], &Default::default()).unwrap();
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

/// The mutually exclusive check types of a probe. The manifest reference shows one and only mentions the
/// others.
const CHECKS: [&str; 4] = ["http", "tcp", "exec", "grpc"];

/// Adds an unknown field to each mapping, and takes the list of valid fields from the resulting error.
#[test]
fn manifest_reference_covers_every_field() {
    // The first manifest is a service. The others show fields that services don't have.
    let manifests = crate::cmd::explain::manifest().split("\n---\n");
    let manifests: Vec<serde_json::Value> =
        manifests.map(|manifest| serde_saphyr::from_str(manifest).unwrap()).collect();
    // These have the same fields as `containers` and `healthcheck`.
    let is_repeat = |place: &str| ["/initContainers/", "Probe"].iter().any(|name| place.contains(name));
    for (page, place) in
        manifests.iter().flat_map(|page| mappings(page, "").into_iter().map(move |place| (page, place)))
    {
        if is_repeat(&place) {
            continue;
        }
        // Combine the fields of all list items: an env var has only one of value, secret and config.
        let list = place.rsplit_once('/').and_then(|(parent, _)| page.pointer(parent)?.as_array());
        let all = manifests.iter().filter_map(|page| page.pointer(&place)).chain(list.into_iter().flatten());
        let all = all.filter_map(serde_json::Value::as_object);
        let described: BTreeSet<&String> = all.flat_map(serde_json::Map::keys).collect();
        let mut other = page.clone();
        let fields = other.pointer_mut(&place).and_then(serde_json::Value::as_object_mut).unwrap();
        fields.insert("?".into(), fields.values().next().cloned().unwrap_or_else(|| "?".into()));
        // Labels and counted resources may have any name.
        let Err(refused) = serde_json::from_value::<Manifest>(other) else { continue };
        let refused = refused.to_string();
        let (_, known) = refused.split_once("unknown field `?`, expected ").unwrap();
        let has = |field: &str| described.iter().any(|known| *known == field);
        let asks = CHECKS.iter().any(|check| has(check));
        for field in known.split('`').skip(1).step_by(2).filter(|field| !asks || !CHECKS.contains(field)) {
            // Users don't write `status`; `get -o yaml` adds it.
            assert!(has(field) || (place.is_empty() && field == "status"), "{place} lacks {field}");
        }
    }
}

#[test]
fn manifest_reference_shows_defaults() {
    fn check(default: &serde_json::Value, shown: &serde_json::Value, place: &str) {
        match default {
            serde_json::Value::Object(fields) => {
                fields.iter().for_each(|(key, value)| check(value, &shown[key], &format!("{place}/{key}")));
            }
            serde_json::Value::Array(items) => {
                items
                    .iter()
                    .enumerate()
                    .for_each(|(i, value)| check(value, &shown[i], &format!("{place}/{i}")));
            }
            default => assert_eq!(default, shown, "{place}"),
        }
    }
    let shown = load_text(crate::cmd::explain::manifest()).unwrap().remove(0).manifest;
    let small = "{apiVersion: dray/v1, kind: Workload, metadata: {name: redis}, spec: {template: \
        {containers: [{image: 'redis:7'}]}}}";
    let small = load_text(small).unwrap().remove(0).manifest;
    check(&serde_json::to_value(small).unwrap(), &serde_json::to_value(shown).unwrap(), "");
}

#[test]
fn errors_never_leak_secret_values() {
    for (body, problem) in [
        ("dta: {a: hunter2}", "a.yaml:4:1: dta: unknown field"),
        ("data: hunter2", "a.yaml:4:7: data: expected a mapping"),
        ("data: {a: 'hunter2}", "a.yaml:4:"),
        ("data: {a=hunter2: x}", "keys must be valid file names"),
        ("binaryData: {a: hunter2}", "binaryData.a: invalid base64"),
        ("data: {a: hunter2}\nbinaryData: {a: AAAA}", "binaryData.a: key is also set in `data`"),
    ] {
        let message =
            load_text(&format!("apiVersion: dray/v1\nkind: Secret\nmetadata: {{name: a}}\n{body}\n"))
                .unwrap_err();
        assert!(message.contains(problem) && !message.contains("hunter2"), "{message}");
    }
}
