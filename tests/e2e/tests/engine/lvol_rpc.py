"""Calls every method of the lvol family and prints the responses as JSON, with nondeterministic values normalized.

Arguments: the part to run ("calls" or "reopened"), the socket, a directory with the files disk and target.
"""
import json
import re
import sys

from spdk.rpc.client import JSONRPCClient, JSONRPCException

part, socket, folder = sys.argv[1:4]
client = JSONRPCClient(socket, timeout=60)
answers = []
known = {}
UUID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")

# The two disk formats have different amounts of metadata.
FORMAT_FIELDS = ("total_data_clusters", "free_clusters", "addax_redundant")


def plain(value):
    """Normalizes a value: drops the fields that depend on the disk format, and numbers UUIDs in order of appearance."""
    common = json.loads(json.dumps(value), object_hook=lambda o: {k: v for k, v in o.items() if k not in FORMAT_FIELDS})
    text = json.dumps(common)
    return json.loads(UUID.sub(lambda m: known.setdefault(m.group(), f"uuid{len(known)}"), text))


def call(method, **params):
    shown = f"{method} {json.dumps(params, sort_keys=True).replace(folder, '')}"
    try:
        answer = client.call(method, params)
    except JSONRPCException as error:
        found = re.search(r"response:\s*(\{.*\})", str(error), re.S)
        answer = {"error": json.loads(found.group(1)) if found else str(error)}
    answers.append(plain({"call": shown, "answer": answer}))
    return answer


def ok(method, **params):
    answer = call(method, **params)
    assert not (isinstance(answer, dict) and "error" in answer), (method, params, answer)
    return answer


def refused(method, **params):
    answer = call(method, **params)
    assert isinstance(answer, dict) and "error" in answer, (method, params, answer)


def devices(*names):
    """Records the device fields on which both data planes must agree."""
    for name in names:
        (device,) = client.call("bdev_get_bdevs", {"name": name})
        wanted = ["name", "aliases", "product_name", "block_size", "num_blocks", "uuid", "claimed", "zoned",
                  "driver_specific"]
        shown = {key: device[key] for key in wanted}
        shown["claim_type"] = device.get("claim_type")
        # Unlike SPDK, addax-engine forwards flushes of an lvol, and can mark its blocks as lost.
        own = ("flush", "write_uncorrectable")
        types = {key: on for key, on in device["supported_io_types"].items() if key not in own}
        shown["supported_io_types"] = types if name not in ("disk", "target") else None
        shown["driver_specific"] = device["driver_specific"].get("lvol")
        answers.append({"call": f"device {name}", "answer": plain(shown)})


def lists():
    for method in ["bdev_lvol_get_lvstores", "bdev_lvol_get_lvols"]:
        listed = client.call(method)
        answers.append({"call": method, "answer": plain(sorted(listed, key=lambda e: e.get("alias", e["name"])))})


def attach():
    ok("bdev_aio_create", name="target", filename=f"{folder}/target", block_size=512)
    ok("bdev_aio_create", name="disk", filename=f"{folder}/disk", block_size=512)
    ok("bdev_wait_for_examine")


def stores():
    create = dict(bdev_name="disk", lvs_name="lvs", cluster_sz=1048576)
    refused("bdev_lvol_create_lvstore", **{**create, "bdev_name": "nothing"})
    refused("bdev_lvol_create_lvstore", **{**create, "lvs_name": ""})
    refused("bdev_lvol_create_lvstore", **{**create, "lvs_name": "n" * 64})
    for size in (100, 512):
        refused("bdev_lvol_create_lvstore", **{**create, "cluster_sz": size})
        # The messages differ, because the two formats permit different cluster sizes.
        answers.pop()
    refused("bdev_lvol_create_lvstore", **{**create, "md_page_size": 5000})
    refused("bdev_lvol_create_lvstore", **{**create, "clear_method": "burn"})
    refused("bdev_lvol_create_lvstore", **{**create, "colour": "red"})
    refused("bdev_lvol_create_lvstore", bdev_name="disk")
    ok("bdev_lvol_create_lvstore", **create, clear_method="none", num_md_pages_per_cluster_ratio=200)
    refused("bdev_lvol_create_lvstore", **{**create, "lvs_name": "other"})
    refused("bdev_lvol_create_lvstore", **{**create, "bdev_name": "target"})
    devices("disk")
    refused("bdev_lvol_get_lvstores", lvs_name="nothing")
    refused("bdev_lvol_get_lvstores", uuid="x", lvs_name="lvs")
    refused("bdev_lvol_get_lvstores", uuid="not-a-uuid")
    ok("bdev_lvol_get_lvstores", lvs_name="lvs")
    refused("bdev_lvol_get_lvols", lvs_name="nothing")
    ok("bdev_lvol_get_lvols", lvs_name="lvs")
    refused("bdev_lvol_grow_lvstore", lvs_name="nothing")
    ok("bdev_lvol_grow_lvstore", lvs_name="lvs")


def volumes():
    create = dict(lvol_name="thick", size_in_mib=5, lvs_name="lvs")
    refused("bdev_lvol_create", **{**create, "lvs_name": "nothing"})
    refused("bdev_lvol_create", lvol_name="thick", size_in_mib=5)
    refused("bdev_lvol_create", **{**create, "lvol_name": ""})
    refused("bdev_lvol_create", **{**create, "lvol_name": "n" * 64})
    refused("bdev_lvol_create", **{**create, "size_in_mib": 100000})
    refused("bdev_lvol_create", **{**create, "size_in_mib": -1})
    refused("bdev_lvol_create", **{**create, "size_in_mib": "5"})
    refused("bdev_lvol_create", **{**create, "clear_method": "burn"})
    ok("bdev_lvol_create", **create)
    refused("bdev_lvol_create", **create)
    ok("bdev_lvol_create", **{**create, "lvol_name": "thin", "thin_provision": True, "clear_method": "write_zeroes"})
    devices("lvs/thick", "lvs/thin")
    for method, name in [("bdev_lvol_rename", "old_name"), ("bdev_lvol_resize", "name"), ("bdev_lvol_delete", "name")]:
        more = {"bdev_lvol_rename": {"new_name": "x"}, "bdev_lvol_resize": {"size_in_mib": 1}}.get(method, {})
        refused(method, **{name: "lvs/nothing"}, **more)
        refused(method, **{name: "target"}, **more)
        refused(method)
    refused("bdev_lvol_rename", old_name="lvs/thick", new_name="thin")
    ok("bdev_lvol_rename", old_name="lvs/thick", new_name="fat")
    ok("bdev_lvol_rename", old_name="lvs/fat", new_name="thick")
    ok("bdev_lvol_resize", name="lvs/thick", size_in_mib=9)
    ok("bdev_lvol_resize", name="lvs/thin", size_in_mib=20)
    ok("bdev_lvol_resize", name="lvs/thin", size_in_mib=10)
    refused("bdev_lvol_resize", name="lvs/thick", size_in_mib=100000)
    devices("lvs/thick", "lvs/thin")
    lists()


def snapshots():
    refused("bdev_lvol_snapshot", lvol_name="lvs/nothing", snapshot_name="s")
    refused("bdev_lvol_snapshot", lvol_name="target", snapshot_name="s")
    refused("bdev_lvol_snapshot", lvol_name="lvs/thin", snapshot_name="thick")
    refused("bdev_lvol_snapshot", lvol_name="lvs/thin", snapshot_name="")
    ok("bdev_lvol_snapshot", lvol_name="lvs/thick", snapshot_name="s1")
    ok("bdev_lvol_snapshot", lvol_name="lvs/thin", snapshot_name="s2")
    ok("bdev_lvol_snapshot", lvol_name="lvs/thin", snapshot_name="s3")
    refused("bdev_lvol_snapshot", lvol_name="lvs/s3", snapshot_name="s4")
    refused("bdev_lvol_clone", snapshot_name="lvs/thin", clone_name="c")
    refused("bdev_lvol_clone", snapshot_name="lvs/nothing", clone_name="c")
    refused("bdev_lvol_clone", snapshot_name="lvs/s1", clone_name="thin")
    ok("bdev_lvol_clone", snapshot_name="lvs/s1", clone_name="c1")
    ok("bdev_lvol_clone", snapshot_name="lvs/s3", clone_name="c3")
    devices("lvs/thick", "lvs/thin", "lvs/s1", "lvs/s2", "lvs/s3", "lvs/c1", "lvs/c3")
    refused("bdev_lvol_delete", name="lvs/s1")
    refused("bdev_lvol_rename", old_name="lvs/c1", new_name="c3")
    refused("bdev_lvol_resize", name="lvs/s1", size_in_mib=1)
    lists()
    ok("bdev_lvol_delete", name="lvs/s2")
    devices("lvs/thin", "lvs/s3", "lvs/c1", "lvs/c3")
    lists()
    ok("bdev_lvol_delete", name="lvs/c1")
    ok("bdev_lvol_delete", name=client.call("bdev_get_bdevs", {"name": "lvs/c3"})[0]["name"])
    refused("bdev_lvol_delete", name="lvs/c3")


if part == "calls":
    attach()
    stores()
    volumes()
    snapshots()
    refused("bdev_lvol_set_xattr", name="lvs/thin")
else:
    attach()
    lists()
    devices("lvs/thick", "lvs/thin", "lvs/s1", "lvs/s3")
    # Lvstores are found by examine and are not part of the saved configuration.
    saved = client.call("framework_get_config", {"name": "bdev"})
    assert not [e for e in saved if e["method"].startswith("bdev_lvol")], saved
    ok("bdev_aio_delete", name="disk")
    refused("bdev_get_bdevs", name="lvs/thin")
    ok("bdev_aio_create", name="disk", filename=f"{folder}/disk", block_size=512)
    ok("bdev_wait_for_examine")
    lists()

print(json.dumps(answers))
