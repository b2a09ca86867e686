//! Tests the conversion of small Compose files and the errors for invalid ones. Whole projects are
//! tested in `tests/e2e`.

#![cfg(test)]

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use dray_compose::{
    Attachment, Bundle, ComposeOptions, Diagnostic, Manifest, Project, convert, is_compose,
};
use serde_json::{Value, json};

/// Converts `texts`, and checks that their bundle gives the same manifests once the files are gone.
fn project(texts: &[&str]) -> Result<Project, String> {
    let (project, bundle) = read(texts)?;
    assert_eq!(manifests(&bundle.convert().unwrap()), manifests(&project), "{texts:?}");
    Ok(project)
}

fn manifests(project: &Project) -> Value {
    json!([project.secrets, project.public_manifests().collect::<Vec<_>>(), project.inactive])
}

fn lines(problems: Vec<Diagnostic>) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

/// Converts `texts` as project `p`, in a temporary directory with fixture files.
fn read(texts: &[&str]) -> Result<(Project, Bundle), String> {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    for (name, bytes, mode) in
        [("conf/a", 1, 0o644), ("key", 1, 0o600), ("large", 600_000, 0o644), ("linked/a", 1, 0o644)]
    {
        fs::create_dir_all(path(name).parent().unwrap()).unwrap();
        fs::write(path(name), vec![0; bytes]).unwrap();
        fs::set_permissions(path(name), fs::Permissions::from_mode(mode)).unwrap();
    }

    symlink("../key", path("linked/b")).unwrap();
    fs::write(path("c.yaml"), texts[0]).unwrap();
    let files: Vec<_> = texts.iter().map(|text| (path("c.yaml"), (*text).to_owned())).collect();
    let environment =
        [("USED", "1"), ("UNUSED", "2")].map(|(name, value)| (name.into(), value.into()));
    let options = ComposeOptions {
        name: Some("p".into()),
        environment: environment.into(),
        ..ComposeOptions::default()
    };
    convert(&files, &options).map_err(lines)
}

/// Converts a Compose file in `/` that has only the given attachments.
fn bundled(text: &str, attachments: &[(&str, &str)]) -> Result<Project, String> {
    let attach = |(path, text): &(&str, &str)| {
        (path.into(), Attachment::File { content: (*text).into(), permissions: Default::default() })
    };
    let bundle = Bundle {
        files: vec![("c.yaml".into(), text.into())],
        options: ComposeOptions { name: Some("p".into()), ..ComposeOptions::default() },
        directory: "/".into(),
        attachments: attachments.iter().map(attach).collect(),
    };
    bundle.convert().map_err(lines)
}

/// Returns a Compose file with one service, `a`, and `keys` inserted at line 4.
fn service(keys: &str) -> String {
    format!("services:\n  a:\n    image: i\n    {keys}\nvolumes: {{v: }}\n")
}

fn spec(project: &Project) -> Value {
    json!(project.workloads[0].manifest)["spec"].take()
}

#[test]
fn converts_container_keys() {
    for (keys, field, wanted) in [
        (r#"command: "a 'b c' #d""#, "/args", json!(["a", "b c", "#d"])),
        (
            "environment: {A: 010, B: , DB_PASS: x}",
            "/env",
            json!([{"name": "A", "value": "010"}, {"name": "DB_PASS", "secret": "a-env/DB_PASS"}]),
        ),
        ("environment: ['URL=db://me:pw@db']", "/env/0/secret", json!("a-env/URL")),
        (
            "ports: ['127.0.0.1:1:2', '[::1]:3:4', 5]",
            "/ports",
            json!([{"port": 2}, {"port": 4}, {"port": 5}]),
        ),
        (
            "ports: [4, '1-2:3-4', '[::]:2:4']",
            "/ports",
            json!([{"port": 3, "publish": 1}, {"port": 4, "publish": 2}]),
        ),
        (
            "mem_limit: 1.5GB",
            "/resources",
            json!({"limits": {"memory": "1536Mi"}, "requests": {"memory": "4Mi"}}),
        ),
        (
            "volumes: [v:/v]\n    blkio_config: {device_write_bps: [{path: /dev/sda, rate: 12mb}], device_read_iops: [{path: /dev/sda, rate: 120}]}",
            "/ioLimits",
            json!({"writeBps": "12Mi", "readIops": 120}),
        ),
        ("init: true", "/init", json!(true)),
        ("cpus: 0.25", "/resources/limits/cpu", json!("250m")),
        (
            "tmpfs: ['/run/', '/tmp:rw,size=64m']",
            "/tmpfs",
            json!([{"mountPath": "/run"}, {"mountPath": "/tmp", "size": "64Mi"}]),
        ),
        (
            "volumes: [{type: tmpfs, target: /dev/shm, tmpfs: {size: 256m}}]",
            "/shmSize",
            json!("256Mi"),
        ),
        ("healthcheck: {test: [NONE]}", "/healthcheck", json!({"disable": true})),
        (
            "healthcheck: {test: x, interval: 1s, timeout: 1m30s}",
            "/healthcheck/interval",
            json!("1m 30s"),
        ),
        (
            "volumes: ['./conf:/c/']",
            "/files",
            json!([{"path": "/c", "config": "a-c", "mode": "0444"}]),
        ),
        ("volumes: ['./key:/k']", "/files/0/secret", json!("a-k/file")),
        (
            "volumes: ['./My_Data:/d']",
            "/volumes",
            json!([{"name": "dir-my-data", "mountPath": "/d", "reserve": "256Mi"}]),
        ),
        (
            "volumes: ['/srv/x:/x:ro']",
            "/hostPaths",
            json!([{"path": "/srv/x", "mountPath": "/x", "readOnly": true}]),
        ),
    ] {
        let spec = spec(&project(&[&service(keys)]).unwrap());
        assert_eq!(spec["template"]["containers"][0].pointer(field), Some(&wanted), "{keys}");
    }
}

#[test]
fn converts_workload_keys() {
    for (keys, field, wanted) in [
        (
            "restart: on-failure:3",
            "/template/restart",
            json!({"mode": "onFailure", "retries": 3, "keepFiles": true, "ignoreUnhealthy": true}),
        ),
        ("user: me", "/template/restart/mode", json!("never")),
        ("healthcheck: {test: [CMD, check]}", "/template/restart/mode", json!("never")),
        (
            "deploy: {update_config: {parallelism: 0, delay: 5s, monitor: 20s, order: start-first, failure_action: pause}}",
            "/update",
            json!({"parallelism": 10_000, "minReady": "20s", "order": "startFirst", "onFailure": "pause"}),
        ),
        (
            "deploy: {placement: {constraints: [node.labels.a.b == c]}}",
            "/template/nodeSelector",
            json!({"a.b": "c"}),
        ),
        ("network_mode: none", "/allowFrom", json!([])),
        ("\nnetworks: {default: {internal: true}}", "/egress", json!("none")),
        ("x-dray: {allowFrom: [b]}", "/allowFrom", json!(["a", "b"])),
    ] {
        assert_eq!(
            spec(&project(&[&service(keys)]).unwrap()).pointer(field),
            Some(&wanted),
            "{keys}"
        );
    }
}

#[test]
fn services_that_share_a_volume_keep_their_restart_modes() {
    // The main container, and the restart modes of the task and of its sidecar.
    for (first, second, main, mode, own_mode) in [
        ("restart: always", "restart: on-failure", "a", "always", "onFailure"),
        ("restart: 'no'", "restart: always", "b", "always", "never"),
        ("deploy: {restart_policy: {condition: none}}", "user: me", "b", "onFailure", "never"),
        ("restart: always", "restart: on-failure, expose: [80]", "a", "always", "onFailure"),
        ("restart: always", "user: me", "a", "always", "never"),
        ("restart: 'no'", "restart: 'no'", "a", "never", "never"),
        ("restart: always", "restart: 'on-failure:3'", "a", "always", "onFailure"),
        ("restart: always", "restart: 'no'", "a", "always", "never"),
        ("restart: always", "restart: 'no', depends_on: [a]", "a", "always", "onFailure"),
    ] {
        let second = format!("b: {{image: i, volumes: ['v:/v'], {second}}}");
        let text = service(&format!("volumes: ['v:/v']\n    {first}\n  {second}"));
        let project = project(&[&text]).unwrap();

        let template = &spec(&project)["template"];
        assert_eq!(template["restart"]["mode"], mode, "{text}");
        assert_eq!(template["containers"][0]["name"], main, "{text}");
        assert_eq!(template["containers"][0].get("restartPolicy"), None, "{text}");
        assert_eq!(template["containers"][1]["restartPolicy"], own_mode, "{text}");
        assert_eq!(project.workloads[0].manifest.name(), main, "{text}");

        let warns = project.warnings.iter().any(|note| note.text.contains("ignored"));
        assert_eq!(warns, text.contains("on-failure:3"), "{text}");

        let retries = project.warnings.iter().any(|note| note.text.contains("starts before a"));
        assert_eq!(retries, text.contains("depends_on"), "{text}");
    }
}

#[test]
fn services_that_share_a_volume_keep_their_stop_signals() {
    let second = "b: {image: i, volumes: ['v:/v'], stop_signal: SIGINT}";
    let project = project(&[&service(&format!("volumes: ['v:/v']\n  {second}"))]).unwrap();

    let template = &spec(&project)["template"];
    assert_eq!(template.get("stopSignal"), None);
    assert_eq!(template["containers"][0].get("stopSignal"), None);
    assert_eq!(template["containers"][1]["stopSignal"], "SIGINT");
    assert!(!project.warnings.iter().any(|note| note.text.contains("ignored")));
}

#[test]
fn a_project_is_a_namespace() {
    let keys = "environment: {PASS: x}\n    secrets: [My_Key]\n  b: {build: ., secrets: [My_Key]}";
    let project = project(&[&(service(keys) + "secrets: {My_Key: {external: true}}")]).unwrap();
    let metadata = |manifest: &Manifest| json!(manifest)["metadata"].take();
    assert_eq!(metadata(&project.namespace), json!({"name": "p", "labels": {"compose": "p"}}));
    assert_eq!(
        metadata(&project.workloads[0].manifest),
        json!({"name": "a", "namespace": "p", "labels": {"compose": "p"}})
    );
    assert_eq!(metadata(&project.secrets[0]), json!({"name": "a-env", "namespace": "p"}));

    let external: Vec<_> = project
        .external
        .iter()
        .map(|one| (one.manifest.kind(), one.manifest.name(), one.key.as_str()))
        .collect();
    assert_eq!(external, [("Secret", "my-key", "My_Key")]);
    assert_eq!(project.builds[0].image, "p-b:latest");
}

#[test]
fn aliases_cover_only_what_dns_cannot_resolve() {
    for (keys, wanted) in [
        ("links: [b]\n  b: {image: i}\n  C: {image: i}", json!({"a": "a"})),
        ("\n  My_Db: {image: i}", json!({"a": "a", "my_db": "my-db"})),
        ("\n  node: {image: i}", json!({"a": "a", "node": "node-service"})),
        (
            "links: ['b:c']\n  b: {image: i, container_name: d}",
            json!({"a": "a", "c": "b", "d": "b"}),
        ),
        ("\n  b: {image: i}\n  c: {image: i, hostname: b}", json!({"a": "a"})),
        ("\n  b: {image: i, network_mode: 'service:a'}\n  c: {image: i}", json!({"a": "a"})),
        ("volumes: ['v:/v']\n  b: {image: i, volumes: ['v:/v']}", json!({"a": "a", "b": "a"})),
        ("external_links: [m, 'db.blog:d']", json!({"a": "a", "m": "m.default", "d": "db.blog"})),
        ("extra_hosts: ['b:192.0.2.1']\n  b: {image: i}", json!({"a": "a", "b": "192.0.2.1"})),
    ] {
        let project = project(&[&service(keys)]).unwrap();
        assert_eq!(
            json!(project.workload("a").unwrap().manifest)["spec"]["hostAliases"],
            wanted,
            "{keys}"
        );
    }
}

#[test]
fn override_replaces_commands_and_mounts_and_appends_ports() {
    let first = service("command: [a]\n    ports: [1]\n    volumes: ['./conf:/d']\n    user: me");
    let second = "services: {a: {command: [b], ports: [2], volumes: ['v:/d/'], user: !reset }}";
    let wanted = json!({"name": "a", "image": "i", "args": ["b"], "ports": [{"port": 1}, {"port": 2}], "volumes": [{"name": "v", "mountPath": "/d", "fromImage": true, "reserve": "256Mi"}]});
    assert_eq!(spec(&project(&[&first, second]).unwrap())["template"]["containers"][0], wanted);
}

#[test]
fn service_that_is_named_like_a_field_is_merged_like_any_other() {
    let first = "services: {args: {image: i, ports: [1]}}";
    let second = "services: {args: {ports: [2]}}";

    let project = project(&[first, second]).unwrap();

    let manifest = json!(project.workload("args").unwrap().manifest);
    let ports = &manifest["spec"]["template"]["containers"][0]["ports"];
    assert_eq!(*ports, json!([{"port": 1}, {"port": 2}]));
}

#[test]
fn warnings_and_fields_keep_source_lines() {
    let project = project(&[&service(
        "logging: {driver: x}\n    privileged: false\n    ports:\n    - 1:1\n    - 2:2",
    )])
    .unwrap();
    assert_eq!(project.warnings.iter().map(|note| note.location.line).collect::<Vec<_>>(), [4]);

    let origin =
        project.workloads[0].manifest.origin("spec.template.containers[0].ports[1].publish");
    assert_eq!((origin.line, origin.field.as_str()), (8, "services.a.ports[1]"));
}

#[test]
fn errors_include_line_numbers() {
    for (keys, line, wanted) in [
        ("user: x\n\ttty: true", 5, "indented with a tab"),
        ("portz: []", 4, "services.a.portz: unknown key; did you mean \"ports\"?"),
        ("deploy: {resources: {limits: {cpu: 1}}}", 4, "did you mean \"cpus\"?"),
        ("user: $WHO", 4, "variable WHO is not set"),
        ("image: j", 4, "duplicate key \"image\", first defined on line 3"),
        ("depends_on: [b]\n  b: {image: i, links: [a]}", 5, "cycle between services: a -> b -> a"),
        ("depends_on: [b]\n  b: {image: i, profiles: [x]}", 4, "requires --profile x"),
        ("depends_on: [aa]", 4, "did you mean \"a\"?"),
        ("extends: a", 4, "extend each other in a cycle"),
        ("\ninclude: [c.yaml]", 5, "include each other in a cycle"),
        ("\n  A: {image: i}", 5, "the name a is already used"),
        ("ports: ['1:1']\n  b: {image: i, ports: ['1:2']}", 5, "port 1/tcp is already used"),
        ("networks: [n]", 4, "\"n\" is not defined"),
        ("env_file: gone", 4, "failed to read"),
        ("privileged: true", 4, "not supported"),
        ("ports: ['192.0.2.1:1:1']", 4, "all addresses"),
        ("volumes: ['v:/d']\n    scale: 2", 4, "replicas cannot share"),
        ("volumes: ['./large:/d']", 4, "exceeds the limit"),
        ("volumes: ['./linked:/d']", 4, "points outside the mount"),
        ("volumes: ['./a.conf:/a.conf']", 4, "./a.conf not found"),
        ("volumes: ['v:/d', './a.pem:/d/a.pem']", 4, "./a.pem not found"),
        ("volumes: ['v:/d', './logs:/d/logs']", 4, "nested volumes"),
        (
            "expose: [1]\n  b: {image: i, network_mode: 'service:a', ports: [1]}",
            5,
            "a also listens on port 1",
        ),
    ] {
        let text = service(keys);
        let error = project(&[&text]).unwrap_err();
        assert!(
            is_compose(&text)
                && error.contains(&format!("c.yaml:{line}: "))
                && error.contains(wanted),
            "{keys}: {error}"
        );
    }
}

#[test]
fn alias_expansion_is_bounded() {
    let levels: Vec<_> =
        (0..30).map(|n| format!("x-{n}: &a{} [*a{n}, *a{n}, *a{n}]\n", n + 1)).collect();
    assert!(
        project(&[&format!("x-a: &a0 a\n{}", levels.concat())]).unwrap_err().contains("too large")
    );
}

#[test]
fn bundle_has_only_what_is_used() {
    let inactive = "b: {image: i, profiles: [x], volumes: ['./key:/k', './linked:/l']}";
    let text = service(&format!("user: $USED\n    volumes: ['./conf:/c']\n  {inactive}"));
    project(&[&text]).unwrap();

    let (_, bundle) = read(&[&text]).unwrap();
    assert_eq!(Vec::from_iter(bundle.options.environment.keys()), ["USED"]);

    let mut sent = Vec::new();
    for (path, attachment) in &bundle.attachments {
        if matches!(attachment, Attachment::File { content, .. } if !content.is_empty()) {
            sent.push(path);
        }
    }
    assert!(sent.len() == 1 && sent[0].ends_with("conf/a"), "{sent:?}");
}

#[test]
fn bundle_sees_nothing_of_this_machine() {
    for (keys, wanted) in [
        ("env_file: /etc/passwd", "no such attachment"),
        ("secrets: [s]\nsecrets: {s: {file: /etc/passwd}}", "no such attachment"),
        ("extends: {file: /etc/passwd, service: root}", "no such attachment"),
        ("\ninclude: [/etc/passwd]", "no such attachment"),
        ("user: $PATH", "variable PATH is not set"),
        ("secrets: [s]\nsecrets: {s: {environment: PATH}}", "variable PATH is not set"),
    ] {
        let error = bundled(&service(keys), &[]).unwrap_err();
        assert!(error.contains(wanted), "{keys}: {error}");
    }

    let mounting = bundled(&service("volumes: ['./etc:/e']"), &[]).unwrap();
    assert!(mounting.configs.is_empty() && mounting.secrets.is_empty());
}

#[test]
fn bundle_resolves_its_attachments() {
    let attachments = [
        (".env", "TAG=1"),
        ("sub/.env", "TAG=2\nWHO=me"),
        ("sub/c.yaml", "services: {b: {extends: {file: ../base.yaml, service: base}}}"),
        ("base.yaml", "services: {base: {image: 'i:$TAG', user: $WHO}}"),
    ];
    let project = bundled("include: [sub/c.yaml]", &attachments).unwrap();

    let container = &spec(&project)["template"]["containers"][0];
    assert_eq!((&container["image"], &container["user"]), (&json!("i:1"), &json!("me")));
}

#[test]
fn small_files_with_huge_effects_are_refused() {
    let many = |count: usize, item: &dyn Fn(usize) -> String| {
        (0..count).map(item).collect::<Vec<_>>().join(", ")
    };
    let services = |count, keys: &dyn Fn(usize) -> String| {
        let all = many(count, &|n| format!("s{n}: {{image: i, {}}}", keys(n)));
        format!("services: {{{all}}}")
    };

    let doubling: String = (0..20).map(|n| format!("V{}=$V{n}$V{n}\n", n + 1)).collect();
    let mut attachments = vec![
        (".env".to_owned(), format!("V0=x\n{doubling}")),
        ("large".to_owned(), format!("#{}", "x".repeat(1 << 20))),
        ("30.yaml".to_owned(), "{}".to_owned()),
    ];
    for n in 0..30 {
        attachments.push((format!("{n}.yaml"), format!("include: [{0}.yaml, {0}.yaml]", n + 1)));
    }
    for n in 0..64 {
        attachments.push((format!("d/sub/{n}"), "x".to_owned()));
    }
    for n in 0..1000 {
        attachments.push((format!("ignored/.git/{n}"), String::new()));
    }
    let aliases = many(100, &|_| "*a".into());
    let merging = format!("x-a: &a {{x-b: {}}}\n<<: [[{aliases}]]", "x".repeat(100_000));
    attachments.push(("merging.yaml".to_owned(), merging));
    let attachments: Vec<_> = attachments.iter().map(|(path, text)| (&**path, &**text)).collect();

    let wide = format!("command: [{}]", many(1000, &|_| "x".into()));
    let extending = |n| if n == 0 { wide.clone() } else { "extends: s0".into() };
    let inheriting = |n: usize| match n {
        0 => "volumes: [/v]".into(),
        _ => format!("volumes_from: [s{0}, s{0}]", n - 1),
    };
    let inherited = |mount: &str| {
        let from = many(300, &|_| "a".into());
        service(&format!("volumes: [{mount}]\n  b: {{image: i, volumes_from: [{from}]}}"))
    };
    let listing = format!("volumes: [{}]", many(500, &|n| format!("'./ignored:/{n}'")));

    for (text, wanted) in [
        (inherited("'./d:/$V18:ro'"), "the target exceeds 4096 bytes"),
        (inherited("{type: tmpfs, target: /$V18}"), "the target exceeds 4096 bytes"),
        (inherited("'./d:/$V11:ro'"), "too large"),
        (inherited("{type: tmpfs, target: /t, tmpfs: {size: $V18}}"), "too large"),
        (service(&listing), "too large"),
        (format!("include: [{}]", many(10, &|_| "merging.yaml".into())), "too large"),
        ("include: [0.yaml]".into(), "too large"),
        (services(100, &|_| "user: $V20".into()), "too large"),
        (services(100, &|_| "env_file: large".into()), "too large"),
        (services(200, &extending), "too large"),
        (services(40, &inheriting), "more than 4096 mounts"),
        (services(257, &|_| "tty: true".into()), "more than 256 entries"),
        (service("ports: [1-1024, 2001-3024]"), "more than 1024 ports"),
        (service(&format!("command: {}", "x ".repeat(5000))), "more than 4096 words"),
        (service(&format!("dns: [{}]", many(1025, &|_| "x".into()))), "more than 1024 entries"),
        (service("hostname: $V20"), "exceed 512 KiB"),
    ] {
        let error = bundled(&text, &attachments).unwrap_err();
        assert!(error.contains(wanted), "{wanted}: {error}");
    }
}
