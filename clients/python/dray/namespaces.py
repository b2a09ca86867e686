"""Makes requests relative to a namespace."""

# Services whose names have no namespace, and whose lists can't be filtered by one.
_CLUSTER_WIDE = {
    "ClusterService",
    "ImageService",
    "IngressService",
    "IpPoolService",
    "NamespaceService",
    "NodeService",
    "RegistryService",
    "TrustService",
    "UserService",
}
# Services whose objects are numbered across the cluster, so that a `name` has no namespace.
_NUMBERED = {"BalancerService", "EventService", "MigrationService"}
# A restore's `schedule` isn't listed, because the scheduler looks it up in the namespace of `name`.
_NAME_FIELDS = {"name", "names", "task", "tasks", "workload", "as_workload", "base", "to"}


def qualify(name, namespace):
    """Returns the full name: `db-0.shop/data` for `db-0/data`. A name that has a namespace keeps it."""
    head, slash, volume = name.partition("/")
    short, _, own = head.partition(".")
    own = own or namespace
    return (short if own == "default" else f"{short}.{own}") + slash + volume


def restrict(request, service, namespace):
    """Qualifies the names in a request of `service`, and restricts its filter. Does nothing without a namespace."""
    if not namespace or service in _CLUSTER_WIDE:
        return
    if service == "ApplyService":
        request.namespace = request.namespace or namespace
        return
    for field, value in request.ListFields():
        if field.message_type:
            if "metadata" in field.message_type.fields_by_name and not value.metadata.namespace:
                value.metadata.name = qualify(value.metadata.name, namespace)
        elif field.name in _NAME_FIELDS and field.type == field.TYPE_STRING:
            if field.name == "name" and service in _NUMBERED:
                continue
            if isinstance(value, str):
                setattr(request, field.name, qualify(value, namespace))
            else:
                value[:] = [qualify(name, namespace) for name in value]
    if "filter" in request.DESCRIPTOR.fields_by_name:
        request.filter = ",".join(filter(None, [request.filter, f"namespace={namespace}"]))
