//! What to write instead of a field or value that a user knows from Kubernetes or Compose.

/// Hints for unsupported manifest fields. Each row has a manifest section, field names (separated
/// by spaces), and what to write instead.
///
/// A section is the key of the enclosing mapping. All containers are `container`, and all probes
/// are `probe`.
#[rustfmt::skip]
const FIELDS: &[(&str, &str, &str)] = &[
    ("", "stringData", "use `data` for text, and `binaryData` for base64"),
    ("", "type", "remove it, and rename a Kubernetes Secret's base64 `data` to `binaryData`: \
                  here, `data` is plain text"),
    ("", "immutable", UNSUPPORTED),
    ("", "volumes", VOLUMES),
    ("", "name labels", "move it into `metadata`"),
    ("", "replicas template update", "move it into `spec`"),
    ("metadata", "annotations", "use `labels`"),

    ("spec", "kind", "use `type`"),
    (
        "spec",
        "selector serviceName revisionHistoryLimit podManagementPolicy",
        "remove it: a workload manages its own tasks, DNS name and revisions",
    ),
    (
        "spec",
        "strategy updateStrategy rollingUpdate update_config",
        "use `update: { parallelism: 1, order: stopFirst }`; without volumes, `order: startFirst` \
         surges",
    ),
    ("spec", "minReadySeconds", "use `update: { minReady: 10s }`"),
    ("spec", "progressDeadlineSeconds", "use `update: { progressDeadline: 10m }`"),
    ("spec", "maxUnavailable minAvailable", "use `disruptionBudget: { maxUnavailable: 1 }`"),
    ("spec", "extra_hosts", "use `hostAliases: { NAME: ADDRESS }`"),
    ("spec", "affinity", "use `sessionAffinity: clientIP` for connections, or `template.affinity` \
                          for placement"),
    (
        "spec",
        "containers initContainers nodeSelector tolerations cpuBaseline",
        "move it into `spec.template`",
    ),
    ("spec", CONTAINER_FIELDS, "move it into a container: `template: { containers: [{ image: \
                                nginx }] }`"),
    ("spec", "volumes volumeClaimTemplates storage", VOLUMES),
    ("spec", "loadBalancerIP externalIPs", "use `floatingIP: ADDRESS`, from an IpPool"),
    ("ingress", "pathType", "remove it: every `path` is a prefix"),
    ("ingress", "secretName", "use `tlsSecret`"),
    ("spec", "instances count scale", "use `replicas`"),
    ("spec", "priorityClassName", "use `priority: NUMBER`"),
    ("spec", "completions parallelism", "move it into `job`, with `type: job`"),
    ("spec", "activeDeadlineSeconds", "use `job: { activeDeadline: 1h }`"),
    ("spec", "ttlSecondsAfterFinished", "use `job: { ttlAfterFinished: 1h }`"),
    ("spec", "backoffLimit", "use `template: { restart: { retries: N } }`"),
    ("spec", "schedule concurrencyPolicy timeZone", "move it into `cron`, with `type: cron`"),
    ("spec", "startingDeadlineSeconds", "use `cron: { startingDeadline: 1h }`"),
    ("spec", "suspend", "use `cron: { suspended: true }`"),
    ("spec", "successfulJobsHistoryLimit failedJobsHistoryLimit", UNSUPPORTED),
    ("spec", "maxDowntime downtimeBudget", "move it into `migration`"),
    ("migration", "cpuBaseline", "move it into `spec.template`"),
    ("migration", "allowRseq", "move it into a container's `securityContext`"),
    ("cron", "successfulJobsHistoryLimit failedJobsHistoryLimit", UNSUPPORTED),
    ("cron", "suspend", "use `suspended`"),
    ("spec", "restart restartPolicy", RESTART),
    ("spec", "jobTemplate", "use `job` and `template`, directly under `spec`"),
    ("disruptionBudget", "minAvailable", "use `maxUnavailable`"),
    ("update", "progressDeadlineSeconds", "use `progressDeadline`, with a unit such as `10m`"),
    ("update", "maxSurge", "use `order: startFirst` and `parallelism`"),
    ("update", "maxUnavailable", "use `order: stopFirst` and `parallelism`"),
    (
        "update",
        "type strategy rollingUpdate",
        "use `order: stopFirst` and `parallelism`; without volumes, `order: startFirst` surges. \
         Every update is a rolling update",
    ),
    ("update", "monitor minReadySeconds", "use `minReady`, with a unit such as `10s`"),
    ("update", "delay", "use `minReady: 10s`: the next task is replaced once the last one has \
                         been ready for that long"),
    ("update", "failure_action failureAction", "use `onFailure: rollback` or `pause`"),
    ("job", "activeDeadlineSeconds", "use `activeDeadline`, with a unit such as `1h`"),
    ("job", "ttlSecondsAfterFinished", "use `ttlAfterFinished`, with a unit such as `1h`"),
    ("job", "backoffLimit", "use `template: { restart: { retries: N } }`"),
    ("cron", "startingDeadlineSeconds", "use `startingDeadline`, with a unit such as `1h`"),

    ("template", "spec", "move its fields directly under `template`"),
    ("template", "metadata", "remove it: tasks get the workload's `metadata.labels`"),
    ("template", "volumes storage", VOLUMES),
    ("template", CONTAINER_FIELDS, "move it into a container: `containers: [{ image: nginx }]`"),
    (
        "template",
        "terminationGracePeriodSeconds",
        "use `terminationGracePeriod`, with a unit such as `30s`",
    ),
    ("template", "restartPolicy", RESTART),
    ("template", "topologySpreadConstraints", "use `topologySpread: [{ key: zone }]`"),
    ("template", "nodeName", "label the node, and use `nodeSelector`"),
    ("template", "hostAliases", "use `spec.hostAliases: { NAME: ADDRESS }`"),
    ("template", "imagePullSecrets", "remove it, and run `clusterctl registry login`"),
    ("template", "hostNetwork", "not supported; publish ports instead: `ports: [{ port: 80, \
                                 publish: 8080 }]`"),
    ("template", "serviceAccountName automountServiceAccountToken dnsPolicy", UNSUPPORTED),
    ("affinity", "nodeAffinity", "use `nodes: [{ require: \"zone in (a,b)\" }]`"),
    ("affinity", "podAffinity", "use `with: [WORKLOAD]`"),
    ("affinity", "podAntiAffinity", "use `awayFrom: [WORKLOAD]`"),

    ("container", "startupProbe", "use `startPeriod: 1m` in `healthcheck` or `livenessProbe`"),
    ("container", "pull_policy", "use `imagePullPolicy`"),
    ("container", "limits", "use `resources.limits` for CPU and memory, or `ulimits.nofile`, \
                             `shmSize` and `ioLimits`"),
    (
        "container",
        "cap_add cap_drop read_only",
        "use `securityContext: { readOnlyRootFilesystem: true, capabilities: { add: [], drop: [] } \
         }`",
    ),
    (
        "container",
        "volumeMounts mounts storage",
        "use `volumes: [{ name: data, mountPath: /data, size: 1Gi }]`, or `files` for secrets and \
         configs",
    ),
    ("container", "environment", "use `env: [{ name: A, value: b }, { name: C, secret: NAME/KEY \
                                  }]`"),
    ("container", "entrypoint", "use a list: `command: [sh, -c]`; Docker's command is `args: \
                                 [...]`"),
    ("container", "port containerPort expose", "use `ports: [{ port: 80 }]`"),
    ("container", "restart", RESTART),
    ("container", "cpuBaseline", "move it into `spec.template`"),
    ("container", "allowRseq", "move it into `securityContext`"),
    ("container", "env_file envFrom", "list each variable: `env: [{ name: A, secret: NAME/KEY \
                                       }]`, or `config: NAME/KEY`"),
    ("container", "deploy", "use `spec.replicas`, `spec.update` and the container's `resources`"),
    (
        "container",
        "cpu memory mem_limit cpus",
        "use `resources: { limits: { memory: 256Mi, cpu: 500m } }`",
    ),
    ("container", "stop_grace_period", "use `terminationGracePeriod` in `template`"),
    ("container", "extra_hosts", "use `spec.hostAliases: { NAME: ADDRESS }`"),
    ("container", "container_name", "use `name`"),
    ("container", "networks", "remove it: all tasks share one network, and `spec.allowFrom` \
                               restricts access"),
    ("container", "logging terminationMessagePath terminationMessagePolicy", UNSUPPORTED),
    ("container", "depends_on", "use `dependsOn: [NAME]` for sidecars; for other services, apply \
                                 the Compose file itself"),
    (
        "container",
        "postStart preStop post_start pre_stop",
        "use `lifecycle: { preStop: { exec: { command: [PROGRAM] } } }`, or `postStart`",
    ),
    ("postStart", "httpGet", "use `http: { port: 8080, path: /started }`"),
    ("preStop", "httpGet", "use `http: { port: 8080, path: /quit }`"),
    (
        "securityContext",
        "runAsUser runAsGroup runAsNonRoot",
        "use the container's `user: \"UID:GID\"`",
    ),
    ("securityContext", "allowPrivilegeEscalation", "use `noNewPrivileges: true`"),
    ("securityContext", "fsGroup", "not supported; set a volume's owner with `fromImage: true` or \
                                    in an init container"),
    ("securityContext", "seccompProfile", "remove it: every container has Dray's seccomp profile"),
    ("securityContext", "privileged", "privileged containers are not supported; use \
                                       `capabilities.add`"),
    ("env", "valueFrom", "use `secret: NAME/KEY` or `config: NAME/KEY`; there is no `fieldRef`, \
                          but HOSTNAME is the task's name"),
    (
        "ports",
        "containerPort targetPort target",
        "use `port` for the container's port, and `publish` for a port on the nodes",
    ),
    ("ports", "hostPort nodePort published", "use `publish`"),
    ("volumes", "type", "remove it; for other kinds of mounts, use the container's `tmpfs` or \
                         `hostPaths`"),
    (
        "volumes",
        "persistentVolumeClaim storage",
        "use `size: 1Gi`; every task gets a persistent volume of its own",
    ),
    (
        "volumes",
        "storageClassName accessModes",
        "remove it: every task gets a volume of its own on its node's disk, and `replicas: 2` \
         replicates it",
    ),
    ("volumes", "source target path", "use `name` and `mountPath`; every task gets a volume of \
                                       its own, which other tasks can't mount"),
    ("volumes", "emptyDir", "use the container's `tmpfs: [{ mountPath: /tmp }]`; volumes can be \
                             shared by containers, but are persistent"),
    ("volumes", "subPath", "not supported; use one volume per directory"),
    ("volumes", "hostPath", "use the container's `hostPaths: [{ path: /srv, mountPath: /srv }]`"),
    ("volumes", "configMap secret", "use the container's `files: [{ path: /etc/app, config: NAME \
                                     }]`, or `secret: NAME`"),

    ("probe", "httpGet", "use `http`"),
    ("probe", "tcpSocket", "use `tcp`"),
    ("probe", "test command", "use `exec: { command: [sh, -c, 'pg_isready || exit 1'] }`, without \
                               `CMD` or `CMD-SHELL`"),
    ("probe", "period periodSeconds intervalSeconds", "use `interval`, with a unit such as `10s`"),
    ("probe", "timeoutSeconds", "use `timeout`, with a unit such as `2s`"),
    ("probe", "retries", "use `failureThreshold`"),
    ("probe", "start_period", "use `startPeriod`, with a unit such as `1m`"),
    ("probe", "initialDelaySeconds", "use `startPeriod: 1m`: probing starts at once, but failures \
                                      don't count for that long"),
    ("probe", "successThreshold", "remove it: one success is enough"),
    ("http", "httpHeaders", "use `headers: { NAME: VALUE }`"),
];

/// The fields of a container that users also try on the workload or its template.
const CONTAINER_FIELDS: &str = "image command args env ports resources user workingDir files \
                                tmpfs securityContext healthcheck readinessProbe livenessProbe \
                                lifecycle systemd";

const UNSUPPORTED: &str = "remove it: Dray has no such setting";
const RESTART: &str =
    "use `restart: { mode: MODE }` in `template`, where MODE is always, onFailure or never";
const VOLUMES: &str = "declare each volume in the container that mounts it: `volumes: [{ name: \
                       data, mountPath: /data, size: 1Gi }]`";

/// Hints for unsupported manifest values. Each row has a field, values (separated by spaces), and
/// what to write instead.
#[rustfmt::skip]
const VALUES: &[(&str, &str, &str)] = &[
    (
        "kind",
        "Deployment StatefulSet ReplicaSet Pod",
        "use `apiVersion: dray/v1` and `kind: Workload`",
    ),
    ("kind", "DaemonSet", "use `apiVersion: dray/v1` and `kind: Workload`, with `spec.type: \
                           daemon`"),
    ("kind", "Job", "use `apiVersion: dray/v1` and `kind: Workload`, with `spec.type: job`"),
    ("kind", "CronJob", "use `apiVersion: dray/v1` and `kind: Workload`, with `spec.type: cron`"),
    ("kind", "ConfigMap", "use `apiVersion: dray/v1` and `kind: Config`"),
    ("kind", "Ingress", "put the routes into the workload: `ingress: [{ host: shop.example.com, \
                         port: 8080 }]`"),
    ("kind", "Service", "every workload has a service IP and a DNS name, so move this into the \
                         workload. Name the workload like the Service, or give its clients \
                         `hostAliases: { SERVICE: WORKLOAD }`. List each `targetPort` in the \
                         container's `ports: [{ port: 8080 }]`, with `publish` for a `nodePort`. \
                         The service IP doesn't map ports, so clients must use the `targetPort`"),
    ("kind", "PersistentVolumeClaim PersistentVolume", VOLUMES),
    ("kind", "HorizontalPodAutoscaler", "use the workload's `spec.autoscaling`"),
    ("kind", "PodDisruptionBudget", "use the workload's `spec.disruptionBudget`"),
    ("kind", "ResourceQuota", "use `spec.quota` in a `kind: Namespace`"),
    ("kind", "NetworkPolicy", "use the workload's `spec.allowFrom` and `spec.egress`"),
    ("imagePullPolicy", "missing", "use `ifNotPresent`"),
    ("concurrencyPolicy", "allow", "runs can't overlap; use `forbid` or `replace`"),
    ("mode", "unless-stopped", "use `always`"),
];

/// Correct examples of the manifest fields whose syntax differs from Kubernetes or Compose.
const EXAMPLES: &[&str] = &[
    "command: [sh, -c, 'echo hello']",
    "env: [{ name: TZ, value: UTC }]",
    "ports: [{ port: 80, publish: 8080 }]",
    "volumes: [{ name: data, mountPath: /data, size: 1Gi }]`, or `hostPaths: [{ path: /srv, \
     mountPath: /srv }]",
    "tmpfs: [{ mountPath: /tmp }]",
    "restart: { mode: always }",
    "hostAliases: { db: 192.0.2.1 }",
    "tolerations: [gpu]",
    "dependsOn: [proxy]",
    "containers: [{ image: nginx }]",
    "args: [--verbose]",
    "sleep: 5s",
    "tls: internal`, or `tlsSecret: NAME",
    "http: { path: /healthz, port: 80 }",
    "tcp: { port: 5432 }",
    "exec: { command: [pg_isready] }",
    "grpc: { port: 50051 }",
    "healthcheck: { tcp: { port: 8080 } }`, or `healthcheck: { disable: true }",
];

/// Returns what to write instead of an unsupported manifest field. `path` is like
/// `spec.template.containers[0].volumeMounts`.
pub(super) fn for_field(path: &str) -> Option<String> {
    // Kubernetes nests a pod's fields more deeply than Dray does. Remove the extra levels, so that
    // the path matches Dray's sections.
    let path = path.replace("jobTemplate.spec.", "").replace("template.spec.", "template.");
    let mut keys = keys_innermost_first(&path);
    let name = keys.next()?;
    let section = match keys.next().unwrap_or_default() {
        "containers" | "initContainers" => "container",
        "healthcheck" | "readinessProbe" | "livenessProbe" => "probe",
        section => section,
    };

    if let Some(advice) = lookup(FIELDS, section, name) {
        return Some(advice.into());
    }

    // A Compose service has no list of containers, so its users tend to write a container's fields
    // directly in the spec or the template. `restart` is the exception: it does belong in the
    // template, so the user must not be told to move it into a container.
    let is_outside_container = section == "spec" || (section == "template" && name != "restart");
    if is_outside_container && let Some(advice) = lookup(FIELDS, "container", name) {
        return Some(format!("{advice}; a container's fields go in `spec.template.containers`"));
    }

    None
}

/// Returns what to write instead of a value that the manifest field at `path` doesn't accept.
pub(super) fn for_value(path: &str, value: &str) -> Option<&'static str> {
    lookup(VALUES, keys_innermost_first(path).next()?, value)
}

/// Returns what to add to the error about a wrong `apiVersion` or `kind` of an object of this kind.
pub(super) fn for_header(kind: &str) -> &'static str {
    match kind {
        "Secret" | "Config" => {
            "; unlike in Kubernetes, `data` is plain text, and base64 goes into `binaryData`"
        }
        _ => "",
    }
}

/// Returns an example of the correct syntax for the manifest field at `path`.
pub(super) fn example(path: &str) -> Option<&'static str> {
    let name = keys_innermost_first(path).next()?;
    EXAMPLES.iter().copied().find(|example| example.split(':').next() == Some(name))
}

fn keys_innermost_first(path: &str) -> impl Iterator<Item = &str> {
    path.rsplit('.').filter_map(|key| key.split('[').next())
}

fn lookup(table: &[(&str, &str, &'static str)], section: &str, name: &str) -> Option<&'static str> {
    for &(row_section, names, advice) in table {
        if row_section == section && names.split(' ').any(|known| known.eq_ignore_ascii_case(name))
        {
            return Some(advice);
        }
    }
    None
}
