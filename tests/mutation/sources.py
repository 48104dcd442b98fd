"""Prepare a module for mutmut, and compare a mutant with its original."""

import ast


def prepare(source: str, functions: list[str] | str) -> str:
    """Return an equivalent module in which mutmut mutates exactly ``functions``, or "all".

    mutmut skips decorated functions. So a chosen function's decorators become assignments after it,
    and every other function gets a decorator that does nothing.
    """
    module = ast.parse(source)
    found = set()
    for scope in [module, *(node for node in module.body if isinstance(node, ast.ClassDef))]:
        body = []
        for node in scope.body:
            body.append(node)
            if not isinstance(node, ast.FunctionDef):
                continue
            found.add(node.name)
            decorators = [ast.unparse(decorator) for decorator in node.decorator_list]
            if functions != "all" and node.name not in functions:
                node.decorator_list.append(ast.parse("lambda f: f", mode="eval").body)
            elif decorators not in (["classmethod"], ["staticmethod"]):  # mutmut handles these
                node.decorator_list = []
                for decorator in reversed(decorators):
                    body += ast.parse(f"{node.name} = {decorator}({node.name})").body
        scope.body = body
    if functions != "all" and (missing := set(functions) - found):
        raise ValueError(f"There is no function named {sorted(missing)}. Update areas.toml.")
    return ast.unparse(module)


def list_lines(function: ast.FunctionDef) -> list[str]:
    """Return a function's parameters, and then one line for each statement."""
    body = "\n".join(map(ast.unparse, function.body))
    return [ast.unparse(function.args), *map(str.strip, body.splitlines())]


def remove_messages(function: ast.FunctionDef) -> None:
    """Remove the last argument of each raised error, and the text of assertions and log calls."""
    for node in ast.walk(function):
        match node:
            case ast.Raise(exc=ast.Call() as error):
                error.args = error.args[:-1]
            case ast.Assert():
                node.msg = None
            case ast.Call(func=ast.Attribute(value=ast.Name(id="_log" | "logger"))):
                node.args = []
