"""Reads the sections, functions and relocations of a 64-bit ELF file (elf(5)), and names functions alike in every build."""

from __future__ import annotations

import hashlib
import re
import struct
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

SYMBOLS, RELOCATIONS, LARGE_INDEXES = 2, 4, 18
FUNCTION = 2
MERGED = 0x10
IS_LARGE = 0xFFFF

# In a mangled name (v0), these change with versions, targets and neighbours: a crate's hash, the number of an `impl`, the positions of
# repeated parts, and LLVM's suffixes.
UNSTABLE = re.compile(r"(?<=C)s\w{8,11}?_|(?<=[MX])s[0-9A-Za-z]{0,2}_|(?<=B)[0-9A-Za-z]{0,3}_|\..*", re.ASCII)


def key_of(symbol: str) -> str:
    """What an order calls this function. Rust's names are too long to store, so they get a digest."""
    return "#" + hashlib.sha256(UNSTABLE.sub("", symbol).encode()).hexdigest()[:8] if symbol.startswith("_R") else symbol


class Section(NamedTuple):
    name: int
    kind: int
    flags: int
    address: int
    offset: int
    size: int
    link: int
    info: int


class Symbol(NamedTuple):
    name: int
    kind: int
    section: int
    address: int
    size: int


class Elf:
    def __init__(self, path: Path) -> None:
        self.data = path.read_bytes()
        start, count, names = struct.unpack_from("<Q12xHH", self.data, 40)
        first = Section(*struct.unpack_from("<IIQQQQII", self.data, start))
        headers = self.data[start : start + 64 * (count or first.size)]
        self.sections = [Section(*fields) for fields in struct.iter_unpack("<IIQQQQII16x", headers)]
        self.headers_at = start
        self.names_index = first.link if names == IS_LARGE else names
        self.names = self.sections[self.names_index]

    def content(self, section: Section) -> bytes:
        return self.data[section.offset : section.offset + section.size]

    def text(self, table: Section, at: int) -> str:
        return self.data[table.offset + at : self.data.index(0, table.offset + at)].decode()

    def name_of(self, section: int) -> str:
        return self.text(self.names, self.sections[section].name)

    def is_constant(self, section: int) -> bool:
        """Whether the section holds one constant, which the linker does not merge with others."""
        return section < len(self.sections) and self.name_of(section).startswith(".rodata.") and not self.sections[section].flags & MERGED

    def with_names(self, names: dict[int, str]) -> bytes:
        """The file with other names for these sections. A longer table of names goes to its end."""
        data, table = bytearray(self.data), bytearray(self.content(self.names))
        for section, name in names.items():
            struct.pack_into("<I", data, self.headers_at + 64 * section, len(table))
            table += name.encode() + b"\0"
        struct.pack_into("<QQ", data, self.headers_at + 64 * self.names_index + 24, len(data), len(table))
        return bytes(data + table)

    @cached_property
    def symbol_table(self) -> Section:
        return next(section for section in self.sections if section.kind == SYMBOLS)

    @cached_property
    def symbols(self) -> list[Symbol]:
        large = b"".join(self.content(section) for section in self.sections if section.kind == LARGE_INDEXES)
        return [
            Symbol(name, info & 15, struct.unpack_from("<I", large, 4 * number)[0] if section == IS_LARGE else section, address, size)
            for number, (name, info, section, address, size) in enumerate(struct.iter_unpack("<IBxHQQ", self.content(self.symbol_table)))
        ]

    def functions(self) -> Iterator[tuple[str, Symbol]]:
        names = self.sections[self.symbol_table.link]
        return ((self.text(names, symbol.name), symbol) for symbol in self.symbols if symbol.kind == FUNCTION and symbol.section)

    @cached_property
    def relocations(self) -> dict[int, Section]:
        return {section.info: section for section in self.sections if section.kind == RELOCATIONS}

    def used_by(self, section: int) -> list[int]:
        """The sections to which this one refers."""
        table = self.content(self.relocations[section]) if section in self.relocations else b""
        return [self.symbols[symbol].section for (symbol,) in struct.iter_unpack("<12xI8x", table)]
