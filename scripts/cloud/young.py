"""Makes new resources unknown for a while, as they can be at AWS (EC2 Developer Guide, "Eventual consistency").

The while is counted in requests, so that a slow test machine does not miss it: a new resource is unknown to the first `unknown_for`
requests of each action. So, as at AWS, one action may know a resource that the next one does not know yet. By default, the seed chooses 1
or 2 for each kind of resource and each action. After `unknown_seconds`, everything is known.
"""

import collections
import random
import re
import threading
import time
from typing import Any, Protocol
from xml.etree.ElementTree import Element

# Action that makes a resource -> its kind, and the parameter or the field of the answer that has its name.
MADE = {
    "CreateSecurityGroup": ("group", "groupId"), "AllocateAddress": ("address", "allocationId"), "ImportKeyPair": ("key", "KeyName"),
    "AssociateAddress": ("association", "associationId"), "CreateRole": ("role", "RoleName"),
    "CreateInstanceProfile": ("profile", "InstanceProfileName"), "RunInstances": ("instance", "instancesSet/item/instanceId"),
    "CreateVolume": ("volume", "volumeId"),
}
# Parameters that name a resource, its kind, and the refusal if it is unknown.
NAMED = [
    (r"GroupId(\.\d+)?|.*SecurityGroupId\.\d+", "group", (400, "InvalidGroup.NotFound", "The security group does not exist")),
    (r"AllocationId", "address", (400, "InvalidAllocationID.NotFound", "The allocation ID does not exist")),
    (r"KeyName(\.\d+)?", "key", (400, "InvalidKeyPair.NotFound", "The key pair does not exist")),
    (r"InstanceId(\.\d+)?", "instance", (400, "InvalidInstanceID.NotFound", "The instance ID does not exist")),
    (r"RoleName", "role", (404, "NoSuchEntity", "The role cannot be found")),
    (r"InstanceProfileName", "profile", (404, "NoSuchEntity", "The instance profile cannot be found")),
    (r"IamInstanceProfile\.Name", "profile", (400, "InvalidParameterValue", "Invalid IAM Instance Profile name")),
]
# Action -> the list in its answer, the kind of its items, and the field with an item's name.
LISTED = {
    "DescribeSecurityGroups": ("securityGroupInfo", "group", "groupId"), "DescribeAddresses": ("addressesSet", "address", "allocationId"),
    "DescribeKeyPairs": ("keySet", "key", "keyName"), "DescribeVolumes": ("volumeSet", "volume", "volumeId"),
    "DescribeInstances": ("reservationSet", "instance", "instancesSet/item/instanceId"),
}


class Request(Protocol):
    action: str
    form: dict[str, str]


class Young:
    def __init__(self, settings: dict[str, Any]) -> None:
        self.settings, self.lock = settings, threading.Lock()
        # (kind, name) -> when the resource was made, and how often each action has asked for it
        self.asked: dict[tuple[str, str | None], tuple[float, collections.Counter[str]]] = {}

    def clear(self) -> None:
        """Makes all resources known, as if time had passed."""
        with self.lock:
            self.asked.clear()

    def observe(self, request: Request, root: Element) -> None:
        """Records the resource that a successful request has made."""
        if request.action in MADE and self.settings["unknown_for"] != 0:
            kind, field = MADE[request.action]
            with self.lock:
                self.asked.setdefault((kind, request.form.get(field) or root.findtext(field)), (time.monotonic(), collections.Counter()))

    def is_unknown(self, action: str, kind: str, name: str | None) -> bool:
        with self.lock:
            if (kind, name) not in self.asked:
                return False
            made, asked = self.asked[kind, name]
            asked[action] += 1
            count = self.settings["unknown_for"]
            if count is None:
                count = random.Random(f"{self.settings['seed']} {kind} {action}").randint(1, 2)
            return bool(asked[action] <= count and time.monotonic() < made + self.settings["unknown_seconds"])

    def refusal(self, request: Request) -> tuple[int, str, str] | None:
        """Status, code and message if the request names an unknown resource. A request that makes a resource always sees a duplicate."""
        refusals = [
            refusal for pattern, kind, refusal in NAMED for key, name in request.form.items()
            if re.fullmatch(pattern, key) and MADE.get(request.action, ("",))[0] != kind and self.is_unknown(request.action, kind, name)
        ]
        return refusals[0] if refusals else None

    def hide(self, request: Request, root: Element) -> None:
        """Removes unknown resources from a list."""
        if request.action not in LISTED:
            return
        list_, kind, field = LISTED[request.action]
        for item in root.findall(f"{list_}/item"):
            if self.is_unknown(request.action, kind, item.findtext(field)):
                root.findall(list_)[0].remove(item)
            elif self.is_unknown(request.action, "association", item.findtext("associationId")):
                for part in item.findall("associationId") + item.findall("instanceId"):
                    item.remove(part)
