"""Orders TLS certificates for published ports from an ACME server, and stores them in secrets.

This runs on the leader, as one background task of the ca process.

Invariants:

- Progress is recorded in the cluster store, so the next leader continues where this one stopped.
- If no ACME server is configured, this module has no overhead. It doesn't even replicate the store's service table.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from swarmbus.ca.config import CaSettings
from swarmbus.ca.core.certificate_orders import (
    compute_certificate_renewal_time,
    plan_orders,
    required_host_names_by_secret,
)
from swarmbus.ca.core.order_steps import (
    POLL_MAX_S,
    POLL_S,
    AbandonOrder,
    DownloadCertificate,
    FinalizeOrder,
    PublishDnsRecords,
    RequestChallengeValidation,
    ServeChallengeResponses,
    Step,
    WaitForAcmeServer,
    next_step,
    postpone_order,
    restart_order,
    retry_all_names,
    upsert_order,
    without_failed_names,
)
from swarmbus.ca.shell.acme import AcmeClient, AcmeRejected, AcmeUnavailable
from swarmbus.ca.shell.dns_driver import DnsDriver
from swarmbus.ca.shell.external_ca import make_signing_key
from swarmbus.ca.shell.store import CaStore, retry_on_conflict
from swarmbus.client.client import Client
from swarmbus.kit import errors
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.objects import AcmeAccount, CertificateOrder, Cluster
from swarmbus.kit.model.security.certificates import ORDERED_FROM, find_certificate_problem
from swarmbus.kit.model.spec_edits import add_labels
from swarmbus.kit.model.specs import Annotations, SecretSpec
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import build_update_op

SETTLE_S = 2.0
"""Time for every gateway to receive its challenge responses before the ACME server requests them."""
IDLE_S = 3600.0
PACE_S = 0.3
"""Minimum time between checks for due certificate orders while the cluster state keeps changing."""
RETRY_S = 3.0
"""Retry delay after an error from the cluster's store."""


class CertificateOrderLoop:
    def __init__(self, settings: CaSettings, runtime: AppDependencies, store: CaStore) -> None:
        """``store`` reports which manager is the leader, and whether an ACME server is configured."""
        self._settings = settings
        self._runtime = runtime
        self._cluster = store
        self._log = Log("certificates")

    async def run(self) -> None:
        """Order certificates whenever this node is the leader and an ACME server is configured, until canceled."""
        changed = self._cluster.subscribe()
        while True:
            changed.clear()
            if self._is_leader_with_acme_enabled:
                store = CaStore(
                    self._runtime, self._settings.socket("raft"), (Table.CLUSTER, Table.SERVICE, Table.SECRET)
                )
                try:
                    await self._run_while_leader(store)
                finally:
                    await store.close()
            else:
                await changed.wait()

    @property
    def _is_leader_with_acme_enabled(self) -> bool:
        view = self._cluster.leader_view
        return view is not None and view.cluster is not None and bool(view.cluster.spec.acme.directory)

    async def _run_while_leader(self, store: CaStore) -> None:
        """Order certificates until this node loses leadership. Propagates failures of the background tasks."""
        async with TaskOwner("certificates") as tasks:
            store.start(tasks)
            orders = tasks.spawn("orders", self._process_orders(store))
            failure = tasks.spawn("failure", tasks.failed())
            await asyncio.wait((orders, failure), return_when=asyncio.FIRST_COMPLETED)
            if not orders.done():
                raise failure.result()
            await orders

    async def _process_orders(self, store: CaStore) -> None:
        changed = store.subscribe()
        runtime = self._runtime
        client = Client(self._settings.socket("gateway"), bus=runtime.bus, clock=runtime.clock, ids=runtime.ids)
        worker = CertificateOrderWorker(
            runtime.clock,
            store,
            client,
            timeout_s=self._settings.issue_timeout_s,
            dns_drivers=self._settings.dns_drivers_path,
        )
        try:
            while self._is_leader_with_acme_enabled:
                changed.clear()
                try:
                    wait_s = await worker.advance_due_orders()
                except errors.SwarmError as error:
                    self._log.warning("failed to process ACME certificate orders, will retry", cause=str(error))
                    wait_s = RETRY_S
                try:
                    async with asyncio.timeout(min(wait_s, IDLE_S)):
                        await changed.wait()
                        await asyncio.sleep(PACE_S)
                except TimeoutError:
                    continue
        finally:
            await client.close()


class OrderDelay(NamedTuple):
    """A delay before an order is processed again."""

    url: str
    times: int
    """How many times in a row this order has been delayed, which determines the backoff."""
    until: float
    """The end of the delay, on the monotonic clock."""


class CertificateOrderWorker:
    """Advances each due order by one step at a time."""

    def __init__(self, clock: Clock, store: CaStore, client: Client, *, timeout_s: float, dns_drivers: Path) -> None:
        """``dns_drivers`` is the directory that contains this node's DNS drivers."""
        self._dns_drivers = dns_drivers
        self._clock = clock
        self._store = store
        self._client = client
        self._timeout_s = timeout_s
        self._authority: tuple[AcmeAccount, AcmeClient] | None = None
        self._delays: dict[str, OrderDelay] = {}
        """Delays for the orders that the ACME server is still processing, by secret name."""
        self._log = Log("certificates")

    async def advance_due_orders(self) -> float:
        """Advance all due orders, and return the seconds until more work is due. Raises SwarmError."""
        view, now = self._store.leader_view, self._clock.wall()
        if view is None or view.cluster is None:
            return RETRY_S
        plan = plan_orders(view, now)
        if plan.remembered != view.cluster.certificate_orders:
            await self._remove_dns_records(
                each for each in view.cluster.certificate_orders if each not in plan.remembered
            )
            await self._update_cluster(lambda cluster: replace(cluster, certificate_orders=plan.remembered))
        waits = [plan.wake_at - now]
        for order in plan.due:
            if self._remaining_delay_s(order) <= 0:
                await self._advance_order(order)
            waits.append(self._remaining_delay_s(order))
        return max(0.0, min(waits))

    def _remaining_delay_s(self, order: CertificateOrder) -> float:
        delay = self._delays.get(order.secret)
        return 0.0 if delay is None else delay.until - self._clock.monotonic()

    async def _advance_order(self, order: CertificateOrder) -> None:
        """Run an order's next step. Errors from the ACME server are stored with the order."""
        now = self._clock.wall()
        try:
            await self._plan_and_run_next_step(order)
        except AcmeRejected as rejection:
            if rejection.kind == "accountDoesNotExist":
                await self._update_cluster(lambda cluster: replace(cluster, acme_account=None))
            without_challenge_types = replace(order, ways=())
            await self._restart_failed_order(without_challenge_types, str(rejection), delay_s=rejection.retry_after_s)
        except AcmeUnavailable as failure:
            await self._postpone_order(postpone_order(order, str(failure), now, retry_after_s=failure.retry_after_s))
        # The cluster store rejected this order, for example because of its size. Delay only this order, because others
        # may still succeed.
        except (errors.InvalidArgument, errors.ResourceExhausted) as error:
            self._log.error("failed to store ACME certificate order", secret=order.secret, cause=str(error))
            self._delay_order(order, IDLE_S)

    async def _plan_and_run_next_step(self, order: CertificateOrder) -> None:
        authority = await self._get_acme_client()
        if authority is None:
            return
        if not order.url:
            await self._save_order(replace(order, url=await authority.create_order(order.names)))
            return
        reported = await authority.get_order_status(order.url)
        await self._execute_step(next_step(order, reported, authority.thumbprint), order, authority)

    async def _execute_step(self, step: Step, order: CertificateOrder, authority: AcmeClient) -> None:
        match step:
            case ServeChallengeResponses(responses=responses):
                await self._save_order(replace(order, answers={**order.answers, **responses}))
                self._delay_order(order, SETTLE_S)
            case PublishDnsRecords(records=records):
                await self._publish_dns_records(order, records)
            case RequestChallengeValidation(urls=urls):
                for url in urls:
                    await authority.request_challenge_validation(url)
                self._delay_order(order)
            case FinalizeOrder(url=url):
                if not order.key:
                    order = replace(order, key=make_signing_key())
                    await self._save_order(order)
                await authority.sign(url, order.key, order.names)
                self._delay_order(order, POLL_S)
            case DownloadCertificate(url=url):
                await self._store_certificate(order, await authority.download_certificate(url) + order.key)
            case WaitForAcmeServer():
                self._delay_order(order)
            case AbandonOrder(problem=problem, names=unproven):
                await self._restart_failed_order(order, problem, unproven=unproven)

    async def _publish_dns_records(self, order: CertificateOrder, records: Mapping[str, str]) -> None:
        try:
            visible_s = await self._dns_driver.publish(records)
        except errors.SwarmError as error:
            if len(order.ways) > 1:
                await self._restart_failed_order(order, str(error))
            else:
                await self._postpone_order(postpone_order(order, str(error), self._clock.wall()))
        else:
            known = {**order.records, **records}
            await self._save_order(replace(order, records=known, not_before=self._clock.wall() + visible_s))

    def _delay_order(self, order: CertificateOrder, delay_s: float = 0.0) -> None:
        """Delay an order's next step by ``delay_s``.

        If ``delay_s`` is 0, use a backoff that grows each time that the ACME server is still processing the order.
        """
        known = self._delays.get(order.secret)
        times = 1 if known is None or delay_s or known.url != order.url else known.times + 1
        delay_s = delay_s or back_off_s(times, first_s=POLL_S, max_s=POLL_MAX_S)
        self._delays[order.secret] = OrderDelay(url=order.url, times=times, until=self._clock.monotonic() + delay_s)

    async def _get_acme_client(self) -> AcmeClient | None:
        """Return the ACME client for the cluster's account.

        Returns None after registering a new account, which restarts all orders.
        """
        account = self._cluster.acme_account
        # Ignore the DNS driver in the comparison, because changing it doesn't require a new ACME account.
        wanted = replace(self._cluster.spec.acme, dns_driver="")
        if account is None or account.settings != wanted:
            key = make_signing_key()
            url = await AcmeClient(wanted.directory, key, self._clock).register_account(wanted.contact)
            account = AcmeAccount(settings=wanted, key=key, url=url)
            await self._remove_dns_records(self._cluster.certificate_orders)
            await self._update_cluster(lambda cluster: replace(cluster, acme_account=account, certificate_orders=()))
            self._log.info("ACME account registered", directory=wanted.directory)
            return None
        if self._authority is None or self._authority[0] != account:
            known = AcmeClient(wanted.directory, account.key, self._clock, account=account.url)
            self._authority = (account, known)
        return self._authority[1]

    async def _store_certificate(self, order: CertificateOrder, pem: bytes) -> None:
        """Store a certificate and its key in the order's secret. Gateways serve the secret's newest version."""
        now = self._clock.wall()
        problem = find_certificate_problem(pem)
        if not problem and compute_certificate_renewal_time(pem, order.names) <= now:
            problem = (
                "the certificate does not cover these names, or has already expired according to this manager's clock"
            )
        if problem:
            await self._restart_failed_order(order, problem)
            return
        label = {ORDERED_FROM: self._cluster.spec.acme.directory}
        try:
            rotation = await self._client.secrets.rotate(order.secret, pem)
        except errors.NotFound:
            spec = SecretSpec(annotations=Annotations(name=order.secret, labels=label), data=pem)
            await self._client.secrets.create(spec)
        else:
            assert rotation.secret is not None, "rotating a secret returns a secret"
            if not label.items() <= rotation.secret.spec.annotations.labels.items():
                await self._client.secrets.update(order.secret, lambda spec: add_labels(spec, label))
        # Wait until the local view of the store includes the new secret. With a stale view, the certificate would be
        # ordered again.
        await self._store.read_consistent_view()
        self._delays.pop(order.secret, None)
        view = self._store.leader_view
        wanted = () if view is None else required_host_names_by_secret(view).get(order.secret, ())
        if (whole := retry_all_names(order, wanted, self._clock.wall())) is not None:
            await self._postpone_order(whole)
        self._log.info("ACME certificate obtained", secret=order.secret, names=", ".join(order.names))

    # -- cluster store access

    @property
    def _cluster(self) -> Cluster:
        view = self._store.leader_view
        if view is None or view.cluster is None:
            raise errors.Unavailable("cannot continue the ACME certificate order: this node is no longer the leader")
        return view.cluster

    def _current_certificate(self, order: CertificateOrder) -> bytes:
        """Return the certificate that gateways currently serve for this order's secret."""
        view = self._store.leader_view
        secrets = () if view is None else view.secrets.values()
        return next((s.spec.data for s in secrets if not s.superseded_by and s.name.lower() == order.secret), b"")

    @property
    def _dns_driver(self) -> DnsDriver:
        return DnsDriver(self._dns_drivers, self._cluster.spec.acme.dns_driver)

    async def _remove_dns_records(self, orders: Iterable[CertificateOrder]) -> None:
        for order in tuple(orders):
            await self._dns_driver.remove_txt_records(order.records)

    async def _restart_failed_order(
        self, order: CertificateOrder, problem: str, *, delay_s: float = 0.0, unproven: tuple[str, ...] = ()
    ) -> None:
        """Restart an order later, or immediately without the names that failed validation."""
        await self._remove_dns_records((order,))
        now = self._clock.wall()
        others = without_failed_names(replace(order, problem=problem), unproven, self._current_certificate(order), now)
        await self._postpone_order(others or restart_order(order, problem, now, retry_after_s=delay_s))

    async def _postpone_order(self, order: CertificateOrder) -> None:
        """Store a postponed order with the reason for the delay."""
        self._log.warning("ACME certificate order postponed", secret=order.secret, cause=order.problem)
        await self._save_order(order)

    async def _save_order(self, order: CertificateOrder) -> None:
        await self._update_cluster(
            lambda cluster: replace(cluster, certificate_orders=upsert_order(cluster.certificate_orders, order))
        )

    async def _update_cluster(self, change: Callable[[Cluster], Cluster]) -> None:
        """Update the cluster object, and retry on concurrent changes. Raises SwarmError."""

        async def attempt() -> None:
            await self._store.read_consistent_view()
            await self._store.commit((build_update_op(change(self._cluster)),), timeout_s=self._timeout_s)

        await retry_on_conflict("the cluster", attempt)
