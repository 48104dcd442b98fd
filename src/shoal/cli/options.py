"""Options that several commands have."""

from typing import Annotated

import typer

JsonFlag = Annotated[
    bool, typer.Option("--json", help="Print one JSON document; logs go to stderr.")
]
ModuleFlag = Annotated[
    bool, typer.Option("--module", "-m", help="TRAIN.PY is a module's name, as with python -m.")
]
