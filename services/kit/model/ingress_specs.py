"""The options of a published port that gateways implement. SwarmKit has no equivalent."""

from swarmbus.kit.model.states import BalanceAlgorithm, DataPlane, ProxyVersion
from swarmbus.kit.model.value import Value


class HttpConfig(Value):
    """How gateways handle HTTP. Each request is balanced separately, and WebSocket is supported."""

    head_bytes_max: int = 32768
    """Maximum size of a request's line and headers. Larger requests get a 431 response."""
    head_timeout_s: float = 10.0
    """Timeout for receiving the headers after a request starts. Slower requests get a 408 response."""
    hosts: tuple[str, ...] = ()
    """Host names that route to the service, so that services can share a port.

    ``*.example.org`` matches one label. Empty means any host.
    """
    paths: tuple[str, ...] = ()
    """Path prefixes, in whole segments, that route to the service. The longest match wins. Empty means all paths."""
    body_bytes_max: int = 0
    """Maximum size of a request body. Larger requests get a 413 response. 0 means unlimited."""
    hsts_s: float = 0.0
    """``max-age`` of the Strict-Transport-Security header. 0 omits the header."""
    rate_per_s: float = 0.0
    """Requests per second that each node accepts from one client.

    Excess requests get a 429 response. 0 means unlimited.
    """
    rate_burst: int = 0
    """Maximum burst size. 0 means one second's worth of requests."""
    answer_timeout_s: float = 0.0
    """Timeout for a task to start its response, after which the client gets a 504. 0 means the idle timeout."""
    access_log: bool = False
    """Whether nodes log each request."""
    upgrades: tuple[str, ...] = ()
    """Protocols that clients can upgrade to (``Upgrade``), in addition to WebSocket."""
    trusted_proxies: tuple[str, ...] = ()
    """The networks, such as a CDN's, whose X-Forwarded headers identify the client."""
    http2: bool = True
    """Whether clients can use HTTP/2."""
    h2c: bool = False
    """Whether tasks use HTTP/2 without TLS, as gRPC servers do."""
    compress: bool = False
    """Whether gateways compress text responses."""
    redirect_from: tuple[str, ...] = ()
    """Additional host names, whose requests are redirected to the first of ``hosts``."""
    request_headers: tuple[str, ...] = ()
    """Rules for request headers: ``NAME: VALUE`` sets a header, and ``NAME:`` removes it."""
    response_headers: tuple[str, ...] = ()
    """Rules for response headers, in the format of ``request_headers``."""
    strip_prefix: bool = False
    """Whether the matching prefix in ``paths`` is removed from a request's path."""
    basic_auth_secret: str = ""
    """Name of a secret with an htpasswd file. Only its users can send requests."""
    forward_auth: str = ""
    """The ``SERVICE:PORT/PATH`` that authorizes each request."""
    forward_auth_headers: tuple[str, ...] = ()
    """The headers that are copied from the response of ``forward_auth`` to the request."""
    error_page_config: str = ""
    """Name of a config with the HTML for the gateway's own 502, 503, and 504 responses."""
    maintenance: bool = False
    """Whether gateways respond to every request with status 503."""
    sticky_cookie: bool = False
    """Whether a cookie sends a client to the same task."""
    no_wake: tuple[str, ...] = ()
    """Paths that don't count as load. While the service is scaled to zero, gateways respond to them with status 200."""
    canary_header: str = ""
    """Name of a request header whose value, ``always`` or ``never``, selects the version during a canary release."""


class IngressConfig(Value):
    """How gateways handle connections to an ingress port. Not in SwarmKit."""

    algorithm: BalanceAlgorithm = BalanceAlgorithm.P2C
    weight_label: str = ""
    """Name of a node label whose numeric value is the weight of that node's tasks. The default weight is 1."""
    local_first: bool = False
    """Prefer tasks on the node that received the connection, unless they are busier than others."""
    slow_start_s: float = 0.0
    """The time over which a new task's share of connections grows to its full size."""
    drain_s: float = 0.0
    """Time for open connections to finish before a task is signaled to stop. The stop grace period follows."""
    idle_timeout_s: float = 3600.0
    """Both sides of a connection are closed after this much idle time. 0 means never."""
    connections_max: int = 0
    """Maximum number of open connections per node. Further connections wait. 0 means the gateway's capacity."""
    addresses: tuple[str, ...] = ()
    """The IP addresses to listen on. Each node uses the ones that are assigned to it. Empty means all addresses."""
    nodes: tuple[str, ...] = ()
    """Placement constraints that select the nodes that serve the port. Empty means all nodes."""
    proxy_from: tuple[str, ...] = ()
    """The source networks, such as a load balancer's, whose connections start with a PROXY protocol header.

    The header isn't parsed for other clients.
    """
    proxy_to: ProxyVersion = ProxyVersion.NONE
    """Version of the PROXY header that gives tasks the client's address."""
    transparent: bool = False
    """Whether tasks see the client's address as the source address. Their node needs root and nftables."""
    http: HttpConfig | None = None
    """The HTTP settings. If they are set, the port's connections are parsed as HTTP.

    On an HTTP port without ``tls_secret``, ``proxy_from`` lists the proxies whose X-Forwarded headers are trusted.
    """
    tls_secret: str = ""
    """Name of a secret with a certificate chain and its key (PEM).

    All gateways receive its newest version and terminate TLS.
    """
    plane: DataPlane = DataPlane.USERLAND
    """Whether connections are forwarded by the gateway's processes or, if possible, by the kernel.

    The kernel preserves the client's address, but doesn't inspect or count connections. Kernel forwarding supports only
    TCP, and requires root and nftables.
    """
    sni: tuple[str, ...] = ()
    """TLS server names that route to the service, so that services can share a port.

    ``*`` matches any name. Without ``tls_secret``, TLS is passed through to the tasks.
    """
    tls_auto: bool = False
    """Whether the cluster orders and renews the certificate in ``tls_secret``.

    If that field is empty, the secret is named after the first host.
    """
    allow: tuple[str, ...] = ()
    """The networks that clients must connect from. Empty means all networks."""
    slot: int = 0
    """The only slot that the port leads to, even while its task is starting or stopping. 0 means all slots."""
    task_socket: bool = False
    """Whether each task listens on a Unix socket in its node's private directory, which no other user can bind.

    In a route, the leader sets it only for a system task with exclusive hostnames, regardless of the spec.
    """
    public: bool = False
    """Whether the port is exempt from the access controls of the service's other ports with the same target."""
