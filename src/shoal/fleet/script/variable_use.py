"""Tell from the script's source whether a variable that training changes holds state.

This decides which variables are reported, and which are temporary and so not worth carrying.
Names are written as in the source, such as ``best`` or ``self.best``.
"""

from __future__ import annotations

import ast
import enum
import functools
import inspect
import linecache
import re
import sys
from collections.abc import Iterable, Iterator, Sequence

from shoal.fleet.script.stack import Scope

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_CLOCK = re.compile(r"(\b|_)(time|timer|perf_counter|monotonic|now)(_ns)?$")
_DISPLAYS = {
    *("print", "pprint", "print0", "debug", "info", "warning", "display", "plot", "log_dict"),
    *("log", "log_metric", "log_metrics", "add_scalar", "add_scalars"),
    *("set_description", "set_postfix", "set_postfix_str"),
}
_MATH_MODULES = {"math", "np", "numpy", "torch"}  # whose `log` is no display
_ADDITIONS = {"append", "extend", "update", "add", "pop", "popleft"}
_RESETS = {"reset", "clear"}
_LOAD_HOOKS = {"load_state_dict", "set_extra_state", "on_load_checkpoint"}


class Use(enum.Enum):
    """What a variable is for."""

    TEMPORARY = enum.auto()
    """It is set before it is read, or is reset in every iteration."""
    TIMER_OR_CACHE = enum.auto()
    """It seems to be one. It is not carried, which ``carry_variables`` reports."""
    RESTORED = enum.auto()
    """One of the script's own load methods sets it."""
    DISPLAY = enum.auto()
    """It only feeds progress messages, or is reset now and then. It can be carried, but is not reported."""
    STATE = enum.auto()


def classify_variable(
    scope: Scope, names: Sequence[str], *, loop: int | None, is_list: bool
) -> Use | None:
    """Classify a variable of a function or module, or return None if its source is not available.

    Args:
        names: the variable and then the objects that hold it, such as ``args.step`` and ``args``.
        loop: the index of the training loop among those around ``scope.line``, outermost first.
        is_list: whether it is a list of numbers, which may also be displayed after training.
    """
    tree: ast.AST | None = _parse(scope.file)
    if tree is not None and (code := scope.function) is not None:
        functions = (n for n in ast.walk(tree) if getattr(n, "name", "") == code.co_name)
        tree = next((n for n in functions if _contains(n, scope.line)), None)
    if tree is None:
        return None
    source = _Source([tree])
    name = next((name for name in names if source.list_mentions(name)), names[0])
    if source.is_restored(name):
        return Use.RESTORED
    loops = [n for n in ast.walk(tree) if isinstance(n, ast.For | ast.While)]
    around = [n for n in loops if _contains(n, scope.line)]
    body = around[loop] if around and loop is not None else None
    is_reset = body and any(_resets(line, each) for line in body.body for each in names)
    if is_reset or (body and source.is_temporary(name, body)):
        return Use.TEMPORARY
    if any(map(source.is_timer, names)):
        return Use.TIMER_OR_CACHE
    if body and any(_resets(line, each) for line in _list_periodic(body) for each in names):
        return Use.DISPLAY
    displays = source.list_displays(name)
    if displays is None:
        return Use.STATE
    is_in_loop = body is None or all(_contains(body, call.lineno) for call in displays)
    return Use.DISPLAY if is_list or (displays and is_in_loop) else Use.STATE


def list_loop_variables(scope: Scope) -> list[str]:
    """Return the variables through which an iteration affects the next, if the scope is at a ``for``.

    Timers are left out, and so are totals that the loop only adds to or displays.
    """
    tree = _parse(scope.file)
    is_generator = scope.function and scope.function.co_flags & inspect.CO_GENERATOR
    return [] if tree is None or is_generator else _list_loop_variables(tree, scope.line)


@functools.lru_cache(maxsize=16)
def _list_loop_variables(tree: ast.Module, line: int) -> list[str]:
    loops = (node for node in ast.walk(tree) if isinstance(node, ast.For))
    loop = next((n for n in loops if n.lineno <= line <= (n.iter.end_lineno or 0)), None)
    if loop is None:
        return []
    source = _Source([loop])
    statements = (node for node in ast.walk(loop) if isinstance(node, ast.stmt))
    names = {name for statement in statements for name in _find_flow(statement)[0]}
    calls = (n for n in ast.walk(loop) if isinstance(n, ast.Call) and _spell(n.func) == "next")
    names.update(_spell(argument) for call in calls for argument in call.args[:1])
    return [
        name
        for name in sorted(names)
        if all(map(str.isidentifier, name.split(".")))
        and _find_first_use([loop], name) is ast.Load
        and source.list_displays(name) is None
        and not source.is_timer(name)
    ]


@functools.cache
def list_assigned_globals(file: str) -> list[str]:
    """Return the globals that a file's functions can assign."""
    if not any("global " in line for line in linecache.getlines(file)):
        return []  # A project may have thousands of files.
    nodes = ast.walk(_parse(file) or ast.Pass())
    return [name for node in nodes if isinstance(node, ast.Global) for name in node.names]


def is_read_in(scope: Scope, name: str) -> bool:
    """Whether the scope's file reads a name, such as ``stopper.best_state``."""
    nodes = ast.walk(_parse(scope.file) or ast.Pass())
    return any(_spell(n) == name and type(getattr(n, "ctx", None)) is ast.Load for n in nodes)


def classify_attribute(
    classes: Iterable[type], attribute: str, *, default: Use, is_read: bool = False
) -> Use:
    """Classify an attribute by the methods of ``classes``, or as ``default`` if none mentions it.

    Args:
        is_read: whether code outside the classes reads it.
    """
    methods = [
        method
        for kind in classes
        if (tree := _parse(getattr(sys.modules.get(kind.__module__), "__file__", None) or ""))
        for node in ast.walk(tree)
        if isinstance(node, ast.ClassDef) and node.name == kind.__name__
        for method in node.body
        if isinstance(method, ast.FunctionDef) and method.name != "__init__"
    ]
    source = _Source(methods)
    name = f"self.{attribute}"
    if not source.list_mentions(name):
        return default
    if source.is_restored(name):
        return Use.RESTORED
    is_read |= any(_find_first_use(method.body, name) is ast.Load for method in methods)
    is_reset = any(_calls(node, name, _RESETS) for method in methods for node in ast.walk(method))
    if not is_read:
        return Use.TEMPORARY
    if is_reset or "cache" in attribute.lower() or source.is_timer(name):
        return Use.TIMER_OR_CACHE
    return Use.DISPLAY if source.list_displays(name) else Use.STATE


class _Source:
    """The code that can see a variable."""

    def __init__(self, roots: Sequence[ast.AST]) -> None:
        self._roots = roots
        nodes = [node for root in roots for node in ast.walk(root)]
        self._parents = {child: node for node in nodes for child in ast.iter_child_nodes(node)}
        self._mentions: dict[str, list[ast.Name | ast.Attribute]] = {}
        for node in nodes:
            if isinstance(node, ast.Name | ast.Attribute):
                self._mentions.setdefault(_spell(node), []).append(node)

    def _list_around(self, node: ast.AST) -> Iterator[ast.AST]:
        while (parent := self._parents.get(node)) is not None:
            yield (node := parent)

    def list_mentions(self, name: str) -> list[ast.Name | ast.Attribute]:
        """Leave out the mentions in inner functions that have a variable of the same name."""
        root = name.partition(".")[0]
        return [
            node
            for node in self._mentions.get(name, ())
            if not any(_binds(n, root) for n in self._list_around(node) if n not in self._roots)
        ]

    def is_restored(self, name: str) -> bool:
        around = (n for node in self.list_mentions(name) for n in self._list_around(node))
        return any(isinstance(n, ast.FunctionDef) and n.name in _LOAD_HOOKS for n in around)

    def is_temporary(self, name: str, loop: ast.For | ast.While) -> bool:
        """Whether no iteration of ``loop``, and no code after it, needs an earlier iteration's value."""
        if (first := _find_first_use([loop], name)) is not None:
            return first is ast.Store
        mentions = self.list_mentions(name)
        reads = [
            n for n in mentions if isinstance(n.ctx, ast.Load) and not _contains(loop, n.lineno)
        ]
        return any(_contains(loop, node.lineno) for node in mentions) and not any(
            node.lineno > loop.lineno
            or any(isinstance(n, _FUNCTIONS) for n in {*self._list_around(node)} - {*self._roots})
            for node in reads
        )

    def is_timer(self, name: str, visited: frozenset[str] = frozenset()) -> bool:
        def is_time(node: ast.AST) -> bool:
            if isinstance(node, ast.BinOp):
                return is_time(node.left) or is_time(node.right)
            if isinstance(node, ast.Call):
                return bool(_CLOCK.search(_spell(node.func)))
            return self.is_timer(_spell(node), visited | {name})

        statements = map(self._find_statement, self.list_mentions(name))
        flows = (_find_flow(statement, with_items=False) for statement in statements)
        values = (value for targets, value in flows if name in targets and value is not None)
        return name not in visited and any(map(is_time, values))

    def _find_statement(self, node: ast.AST) -> ast.stmt:
        return next(n for n in self._list_around(node) if isinstance(n, ast.stmt))

    def list_displays(
        self, name: str, visited: frozenset[str] = frozenset()
    ) -> list[ast.Call] | None:
        """Return the calls that display the variable, or None if its value is used for more."""
        displays: list[ast.Call] = []
        for node in self.list_mentions(name) if name not in visited else ():
            statement = self._find_statement(node)
            if not isinstance(node.ctx, ast.Load) or _resets(statement, name):
                continue
            if calls := [
                n for n in self._list_around(node) if isinstance(n, ast.Call) and _shows(n, node)
            ]:
                displays += calls
                continue
            for target in _find_flow(statement)[0] or [""]:
                # Another object's attribute may be read anywhere.
                is_local = target.removeprefix("self.").isidentifier()
                found = self.list_displays(target, visited | {name}) if is_local else None
                if found is None or not (found or target in visited | {name}):
                    return None
                displays += found
        return displays


@functools.lru_cache(maxsize=16)
def _parse_text(text: str) -> ast.Module | None:
    try:
        return ast.parse(text) if text else None
    except (SyntaxError, ValueError):
        return None


def _parse(file: str) -> ast.Module | None:
    return _parse_text("".join(linecache.getlines(file)))


def _contains(node: ast.AST, line: int) -> bool:
    return getattr(node, "lineno", 0) <= line <= getattr(node, "end_lineno", 0)


def _spell(node: ast.AST) -> str:
    if isinstance(node, ast.Attribute):
        return f"{_spell(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def _binds(node: ast.AST, name: str) -> bool:
    """Whether a function or a comprehension has a local variable of this name."""
    if isinstance(node, _COMPREHENSIONS):
        return any(_spell(n) == name for each in node.generators for n in ast.walk(each.target))
    inner = list(ast.walk(node)) if isinstance(node, _FUNCTIONS) else []
    if any(isinstance(n, ast.Global | ast.Nonlocal) and name in n.names for n in inner):
        return False
    stored = (n.id for n in inner if isinstance(n, ast.Name) and isinstance(n.ctx, ast.Store))
    return name in {*stored, *(n.arg for n in inner if isinstance(n, ast.arg))}


def _shows(call: ast.Call, argument: ast.AST) -> bool:
    owner, _, function = _spell(call.func).rpartition(".")
    steps = [k.value for k in call.keywords if k.arg in ("step", "global_step")]
    if argument in (*steps, *call.args[2:3] * function.startswith("add_scalar")):
        return False  # A tracker's steps must not start again.
    is_bar = function == "write" and any(word in owner for word in ("tqdm", "bar", "stdout"))
    return is_bar or (function in _DISPLAYS and owner not in _MATH_MODULES)


def _calls(node: ast.AST, name: str, methods: set[str]) -> bool:
    return isinstance(node, ast.Call) and _spell(node.func) in {f"{name}.{m}" for m in methods}


def _resets(statement: ast.stmt, name: str) -> bool:
    if isinstance(statement, ast.Assign) and name in _find_flow(statement, with_items=False)[0]:
        parts = list(ast.walk(statement.value))
        return not any(
            isinstance(n, ast.Name) or getattr(n, "value", 0) not in (0, None, "") for n in parts
        )
    return isinstance(statement, ast.Expr) and _calls(statement.value, name, _RESETS)


def _list_periodic(loop: ast.For | ast.While) -> list[ast.stmt]:
    """Return the statements that run under a test such as ``step % 100 == 0``."""
    periodic = (
        node.body
        for node in ast.walk(loop)
        if isinstance(node, ast.If) and any(isinstance(n, ast.Mod) for n in ast.walk(node.test))
    )
    return [statement for body in periodic for statement in body]


def _find_flow(statement: ast.stmt, with_items: bool = True) -> tuple[list[str], ast.expr | None]:
    """Return the variables that a statement assigns or adds to, and the value.

    Args:
        with_items: whether ``state["key"]`` counts as ``state``.
    """
    match statement:
        case ast.Assign(targets=targets, value=value):
            pass
        case ast.AugAssign(target=target, value=value) | ast.AnnAssign(target=target, value=value):
            targets = [target]
        case ast.Expr(ast.Call(ast.Attribute(target, method), arguments)) if method in _ADDITIONS:
            targets = [target]
            value = arguments[0] if arguments else None
        case _:
            return [], None
    parts = [part for target in targets for part in getattr(target, "elts", [target])]
    return [
        _spell(p.value if with_items and isinstance(p, ast.Subscript) else p) for p in parts
    ], value


def _find_first_use(nodes: Iterable[ast.AST | None], name: str) -> type | None:
    """Return ``ast.Load`` if the code may read the variable first, or ``ast.Store`` if it always sets it.

    Every loop is taken to run at least once.
    """
    for node in filter(None, nodes):
        root = name.partition(".")[0]
        match node:
            case ast.Name() | ast.Attribute() if _spell(node) == name:
                use = ast.Load if isinstance(node.ctx, ast.Load) else ast.Store
            case ast.Name(id=found, ctx=ast.Store()) if found == root:
                use = ast.Store
            case ast.AugAssign(target=target) if _spell(target) == name:
                use = ast.Load
            case ast.Assign(targets=targets, value=value):
                use = _find_first_use([value, *targets], name)
            case ast.AnnAssign(target=target, value=value) | ast.NamedExpr(target, value):
                use = _find_first_use([value, target], name)
            case ast.For():
                use = _find_first_use([node.iter, node.target, *node.body], name)
            case ast.If():
                branches = {_find_first_use(each, name) for each in (node.body, node.orelse)}
                common = ast.Store if branches == {ast.Store} else None
                use = ast.Load if ast.Load in branches else common
                use = _find_first_use([node.test], name) or use
            case _:
                use = (
                    None
                    if _binds(node, root)
                    else _find_first_use(ast.iter_child_nodes(node), name)
                )
        if use is not None:
            return use
    return None
