"""Give obstore the login of the AWS command line: its profiles, and keys that expire and are renewed."""

from __future__ import annotations

import functools
import os
import re
from datetime import timedelta
from typing import Any

from shoal.errors import UsageError

# botocore renews keys some minutes before they expire, so obstore must not keep them for its 30 minutes.
_KEPT_FOR = timedelta(minutes=1)
_DEFAULT_ENDPOINT = re.compile(r"https://s3\.([\w-]+\.)?amazonaws\.com")


class AwsLogin:
    """A credential provider for obstore. It looks for keys only when a request needs them.

    Attributes:
        settings: The profile's region and endpoint, unless obstore has them from its own variables.
    """

    def __init__(self) -> None:
        from boto3 import Session
        from botocore import UNSIGNED
        from botocore.config import Config
        from botocore.exceptions import BotoCoreError

        self._provider: Any = None
        self.settings: dict[str, str] = {}
        try:
            session = Session()
            if session.region_name and "AWS_REGION" not in os.environ:
                self.settings["region"] = session.region_name
            if os.environ.keys().isdisjoint(("AWS_ENDPOINT", "AWS_ENDPOINT_URL")):
                client = session.client("s3", config=Config(signature_version=UNSIGNED))
                if not _DEFAULT_ENDPOINT.fullmatch(client.meta.endpoint_url):
                    self.settings["endpoint"] = client.meta.endpoint_url
        except (BotoCoreError, ValueError) as error:
            raise UsageError(f"Cannot use your AWS configuration: {error}.") from None

    def __call__(self) -> Any:
        from boto3 import Session
        from obstore.auth.boto3 import Boto3CredentialProvider

        if (provider := self._provider) is None:
            session = Session()
            if session.get_credentials() is None:
                raise PermissionError("found no AWS keys. Log in as for `aws s3 ls`")
            provider = self._provider = Boto3CredentialProvider(session, ttl=_KEPT_FOR)
        return provider()

    def forget_keys(self) -> None:
        """Look for keys again. botocore reads ``~/.aws/credentials`` once, and a new login rewrites it."""
        self._provider = None


def find_login() -> AwsLogin:
    """Return this process's login, which all its buckets share."""
    return _log_in(frozenset(item for item in os.environ.items() if item[0].startswith("AWS_")))


@functools.cache
def _log_in(_variables: frozenset[tuple[str, str]]) -> AwsLogin:
    return AwsLogin()
