"""Libraries that read bytecode see a rewritten function as under plain Python, however it was rewritten."""

import ast
import os
from types import SimpleNamespace

import dill
import pytest
from datasets.fingerprint import Hasher
from datasets.utils import _dill
from torch import serialization

from adpsgd_node.auto.original_code import patch_hasher, patch_numba
from adpsgd_node.resume.files.file_watch import patch
from adpsgd_node.source.syntax import SOURCES

SOURCE = b"""
def words(text):
    return len(text.split()) if text else open(text)

def tokenize(rows):
    lengths = []
    for text in rows:
        lengths.append(words(text))
    return lengths

class Tokenizer:
    def __call__(self, rows):
        return [words(text) for text in rows]

tokenizer, first, second = Tokenizer(), lambda rows: tokenize(rows), lambda rows: words(rows[0])
"""


class EachCall(ast.NodeTransformer):
    def visit_Call(self, node):
        return ast.copy_location(ast.Call(ast.Name("added", ast.Load()), [self.generic_visit(node)], []), node)


def module_of(source):
    names = {"__name__": "__main__", "added": lambda result: result}
    exec(compile(source, "prepare.py", "exec"), names)
    return names


def rewritten(monkeypatch):
    monkeypatch.setitem(SOURCES, "prepare.py", SOURCE)
    return module_of(ast.fix_missing_locations(EachCall().visit(ast.parse(SOURCE))))


@pytest.mark.parametrize("name", ["tokenize", "tokenizer", "first", "second"])
def test_datasets_has_the_hash_of_plain_python(monkeypatch, request, name):
    plain = module_of(SOURCE)[name]
    expected, function = Hasher.hash(plain), rewritten(monkeypatch)[name]
    assert Hasher.hash(function) != expected
    for owner, method in ((_dill.Pickler, "dump"), (_dill.Pickler, "save"), (dill.detect, "nestedglobals")):
        monkeypatch.setattr(owner, method, getattr(owner, method))  # so that they are restored
    patch_hasher(_dill, "run")
    request.addfinalizer(patch(os, serialization).close)
    assert Hasher.hash(function) == expected
    assert dill.loads(dill.dumps(function, recurse=True))(["a b"]) == plain(["a b"])


def test_numba_gets_the_original_bytecode(monkeypatch):
    bytecode = SimpleNamespace(get_code_object=lambda function: function.__code__)
    patch_numba(bytecode, "run")
    function = rewritten(monkeypatch)["tokenize"]
    assert bytecode.get_code_object(function) == module_of(SOURCE)["tokenize"].__code__ != function.__code__
