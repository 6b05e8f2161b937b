"""Prints sorted lines of `INTERFACE OPTION VALUE` and a blank line for each file. Fails if ifupdown2 finds a fault."""

import sys
from importlib import import_module
from ipaddress import ip_interface
from typing import Any

PARSER = import_module("ifupdown2.ifupdown.networkinterfaces").networkInterfaces
ADDONS = ("address", "bond", "bridge", "usercmds", "vlan")
OPTIONS = {key for name in ADDONS for key in getattr(import_module(f"ifupdown2.addons.{name}"), name)._modinfo["attrs"]}


def reading(path: str) -> list[str]:
    stanzas: list[Any] = []
    parser = PARSER(path)
    parser.subscribe("iface_found", stanzas.append)
    parser.subscribe("validateifaceattr", lambda key, _: key in OPTIONS or key.startswith("dns-"))
    parser.load()
    if parser.errors or parser.warns:
        sys.exit(f"{path} is invalid")
    merged: dict[str, Any] = {}
    for stanza in stanzas:
        if merged.setdefault(stanza.name, stanza) is not stanza:
            merged[stanza.name].squash(stanza)
    lines = []
    for name, interface in merged.items():
        lines.append(f"{name} auto {int(interface.auto)}")
        for index, address in enumerate(interface.config.pop("address", [])):
            mask = "/" not in address and interface.get_attr_value_n("netmask", index)
            lines.append(f"{name} address {ip_interface(f'{address}/{mask}' if mask else address)}")
        interface.config.pop("netmask", None)
        lines += [f"{name} {key} {value}" for key, values in interface.config.items() for value in values]
    return sorted(lines)


for file in sys.argv[1:]:
    print(*reading(file), "", sep="\n")
