"""Forwards users' image lookups and login checks to a node with a container engine, and returns the results.

It runs only on the leader.
"""

from __future__ import annotations

from swarmbus.dispatcher.core.brokers.image_resolution import (
    choose_resolver_node,
    parse_login_check,
    parse_resolved_image,
)
from swarmbus.dispatcher.core.permissions.images import find_foreign_images, find_registry_denial
from swarmbus.dispatcher.core.permissions.logins import check_login_change, list_lookup_logins
from swarmbus.dispatcher.core.permissions.users import find_user
from swarmbus.dispatcher.shell.agents import AgentStreams
from swarmbus.dispatcher.shell.node_questions import QUESTIONS_MAX, NodeQuestionBroker
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import FailedPrecondition, PermissionDenied, reject
from swarmbus.kit.messages.images import ImageQuestion, ImageResult, RegistryImage, ResolveImage
from swarmbus.kit.messages.registry_logins import CheckLoginRequest, LoginCheck
from swarmbus.kit.model.security.registry_addresses import may_resolve_locally
from swarmbus.kit.model.security.shared_pool import SharedPool
from swarmbus.kit.model.security.stored_logins import decode_auth, encode_auth, find_login_problems, parse_registry
from swarmbus.kit.runtime.ids import IdSource
from swarmbus.kit.state.state import StoreState

RESPONSE_TIMEOUT_S = 8.5
"""The timeout for a node's response. The engine's timeout is slightly shorter, so that the node reports the cause."""


class ImageLookupBroker(NodeQuestionBroker[ImageResult]):
    def __init__(self, state: StoreState, ids: IdSource, agents: AgentStreams) -> None:
        super().__init__("image lookup", ids, agents)
        self._state = state
        self._pool = SharedPool("image lookups", QUESTIONS_MAX * 2 // 3)

    async def resolve(self, context: Context, request: ResolveImage) -> RegistryImage:
        """Resolve an image name in its registry. Raises FailedPrecondition with the reason if the lookup fails."""
        if (user := find_user(self._state, context.caller.addr)) is not None and user.stacks:
            reject(find_foreign_images(user, (request.image,), self._state.services.values()))
        if user is not None and (denial := find_registry_denial(request.image, self._state.services.values())):
            raise PermissionDenied(denial)
        # The name is part of a URL path. The engine would normalize it, and send the login to the resulting registry.
        if not {"", ".", ".."}.isdisjoint(request.image.split("/")):
            raise FailedPrecondition(f"{request.image!r} is not an image reference")
        logins = list_lookup_logins(self._state, user, request.image, request.stack, request.registry_auth) or ("",)
        question = ImageQuestion(
            question_id=self._new_id(),
            image=self._agents.images.index.locate(request.image),
            registry_auth=logins[0],
            other_auths=logins[1:],
            checks_registry=user is not None and may_resolve_locally(request.image),
        )
        with self._pool.hold(None if user is None else user.name):
            return parse_resolved_image(await self._query_node(question))

    async def check_login(self, context: Context, request: CheckLoginRequest) -> LoginCheck:
        """Check a login against its registry. Raises FailedPrecondition if the registry rejects it."""
        user, registry = find_user(self._state, context.caller.addr), parse_registry(request.registry)
        reject(find_login_problems(request.stack, request.registry_auth))
        check_login_change(self._state, user, registry, request.stack, is_removal=False)
        auth = encode_auth(registry, decode_auth(request.registry_auth))
        question = ImageQuestion(
            question_id=self._new_id(),
            image=registry,
            registry_auth=auth,
            checks_login=True,
            checks_registry=user is not None and may_resolve_locally(f"{registry}/"),
        )
        with self._pool.hold(None if user is None else user.name):
            try:
                reply = await self._query_node(question)
            except FailedPrecondition as error:
                reply = ImageResult(question_id=question.question_id, error=error.message)
        return parse_login_check(registry, reply)

    async def _query_node(self, question: ImageQuestion) -> ImageResult:
        node = choose_resolver_node(self._state, self._agents.get_connected_nodes())
        return await self._send(node, question, RESPONSE_TIMEOUT_S)
