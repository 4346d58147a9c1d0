"""Simulates EC2's EBS volumes. moto stores the volumes and checks signatures; this module keeps their attachments, and adds:

  - A client token makes CreateVolume idempotent.
  - A volume is attached to one instance at a time, in its own zone, under a device name that the instance does not use. An attached volume
    cannot be deleted. DetachVolume must name the instance and the device.
  - Attaching and detaching take time: the settings `attach_seconds` and `detach_seconds`. Set hours to simulate a stuck detach.
  - A terminated instance frees its volumes.
  - With test machines, a volume is a loop device with a serial number in the machine's /sys/block. A new volume begins with random bytes,
    like an encrypted one. A volume stays `busy` as long as it is mounted.
"""

import os, shutil, subprocess, threading, time
import xml.etree.ElementTree as ET

import policies

ACTIONS = ("CreateVolume", "AttachVolume", "DetachVolume", "DeleteVolume", "DescribeVolumes")
# On Debian, the PATH of an ordinary user lacks the folders with the administrator's programs.
LOSETUP = shutil.which("losetup") or shutil.which("losetup", path="/usr/sbin:/sbin") or "losetup"


class Refused(Exception):
    """The arguments are EC2's error code and its message."""


class Attachment:
    def __init__(self, instance, device):
        self.instance, self.device, self.state, self.since = instance, device, "attaching", time.time()
        self.loop, self.entry = None, None  # the open loop device, and its folder in the machine's /sys/block


class Disks:
    def __init__(self, proxy):
        self.proxy, self.lock = proxy, threading.Lock()
        self.tokens, self.attachments = {}, {}  # client token -> (parameters, reply), volume -> Attachment

    def answer(self, request):
        """Returns moto's reply. Raises `Refused` if EC2 would refuse a request that moto accepts."""
        form, credentials = request.form, self.proxy.known.get(request.key)
        if not credentials or not request.has_signature_of(credentials) or form.get("DryRun") == "true":
            return self.proxy.forward(request)
        with self.lock:
            self.go_on(request.region)
            if request.action == "DescribeVolumes":
                return self.proxy.forward(self.proxy.without_page(request) if "NextToken" in form else request)
            # A dry run lets moto check the permission without a change.
            allowed = self.proxy.forward(self.proxy.signed(credentials, request.region, {**form, "DryRun": "true"}))
            if b"DryRunOperation" not in allowed.body:
                return allowed
            volume, instance = self.look(request.region, "Volume", form), self.look(request.region, "Instance", form)
            self.check_role(request, volume, instance)
            if request.action == "CreateVolume":
                return self.create(request)
            if request.action == "DeleteVolume":
                if form["VolumeId"] in self.attachments:
                    raise Refused("VolumeInUse", f"Volume {form['VolumeId']} is currently attached")
                return self.proxy.forward(request)
            (self.attach if request.action == "AttachVolume" else self.detach)(form, volume, instance)
            return allowed._replace(status=200, body=f"<{request.action}Response/>".encode())

    def look(self, region, kind, form):
        """moto's description of the volume or the instance that the request names; None if it names none."""
        if kind + "Id" not in form:
            return None
        root = self.proxy.ask(region, {"Action": f"Describe{kind}s", f"{kind}Id.1": form[kind + "Id"]})
        if root is None:
            raise Refused("InvalidVolume.NotFound" if kind == "Volume" else "InvalidInstanceID.NotFound", f"{form[kind + 'Id']} does not exist")
        return root.find("volumeSet/item" if kind == "Volume" else "reservationSet/item/instancesSet/item")

    def check_role(self, request, volume, instance):
        documents = self.proxy.policies.get(self.proxy.roles.get(request.key))
        tags = lambda item: {"aws:ResourceTag/" + tag.findtext("key"): tag.findtext("value") for tag in item.findall("tagSet/item")}
        existing = [(kind, tags(item)) for kind, item in (("volume", volume), ("instance", instance)) if item is not None]
        if documents is not None and (denied := policies.refused_for_volume(documents.values(), request.form, request.region, existing)):
            raise Refused("UnauthorizedOperation", f"You are not authorized to perform this operation on resource: {denied}")

    def create(self, request):
        token = request.form.get("ClientToken")
        if token in self.tokens:
            form, reply = self.tokens[token]
            if form != request.form:
                raise Refused("IdempotentParameterMismatch", "The client token is the same, the parameters are not.")
            return reply
        reply = self.proxy.forward(request)
        if token and reply.status == 200:
            self.tokens[token] = (request.form, reply)
        return reply

    def attach(self, form, volume, instance):
        place = (form["InstanceId"], form["Device"])
        if form["VolumeId"] in self.attachments:
            raise Refused("VolumeInUse", f"{form['VolumeId']} is already attached to an instance")
        if volume.findtext("availabilityZone") != instance.findtext("placement/availabilityZone"):
            raise Refused("InvalidVolume.ZoneMismatch", "The volume is not in the same availability zone as the instance")
        if instance.findtext("instanceState/name") not in ("running", "stopped"):
            raise Refused("IncorrectState", f"Instance {place[0]} is not running")
        if any((other.instance, other.device) == place for other in self.attachments.values()):
            raise Refused("InvalidParameterValue", f"Attachment point {place[1]} is already in use")
        attachment = self.attachments[form["VolumeId"]] = Attachment(*place)
        if self.proxy.machines:
            self.plug_in(form["VolumeId"], int(volume.findtext("size")), attachment)

    def detach(self, form, _volume, _instance):
        attachment = self.attachments.get(form["VolumeId"])
        if not attachment:
            raise Refused("IncorrectState", f"Volume {form['VolumeId']} is in the 'available' state")
        if (attachment.instance, attachment.device) != (form.get("InstanceId"), form.get("Device")):
            raise Refused("InvalidAttachment.NotFound", f"Volume {form['VolumeId']} is not attached there")
        if attachment.state in ("attaching", "attached"):
            attachment.state, attachment.since = "detaching", time.time()

    def go_on(self, region):
        """Completes the attaches and detaches that are due."""
        for id, attachment in list(self.attachments.items()):
            has_taken = lambda setting: time.time() >= attachment.since + self.proxy.settings[setting]
            instance = self.look(region, "Instance", {"InstanceId": attachment.instance})
            is_leaving = attachment.state in ("detaching", "busy") and has_taken("detach_seconds")
            if is_leaving or instance.findtext("instanceState/name") == "terminated":
                attachment.state = "busy"
                if self.pull_out(attachment):
                    del self.attachments[id]
            elif attachment.state == "attaching" and has_taken("attach_seconds"):
                attachment.state = "attached"

    def show(self, root):
        """Puts the attachments into moto's answer to DescribeVolumes."""
        for item in root.findall("volumeSet/item"):
            if attachment := self.attachments.get(item.findtext("volumeId")):
                item.find("status").text = "in-use"
                for old in item.findall("attachmentSet"):
                    item.remove(old)
                shown = ET.SubElement(ET.SubElement(item, "attachmentSet"), "item")
                for name, text in (("instanceId", attachment.instance), ("device", attachment.device), ("status", attachment.state)):
                    ET.SubElement(shown, name).text = text

    # --- devices of test machines ------------------------------------------------------------------------------------

    def plug_in(self, id, gib, attachment):
        content = self.proxy.machines.folder / f".{id}"
        if not content.exists():
            content.write_bytes(os.urandom(1 << 20))
            os.truncate(content, gib << 30)
        path = subprocess.run([LOSETUP, "--find", "--show", content], check=True, capture_output=True, text=True).stdout.strip()
        attachment.loop = open(path, "rb")
        # The device is open, so the kernel frees it only when this process closes it or ends.
        subprocess.run([LOSETUP, "--detach", path], check=True)
        attachment.entry = self.proxy.machines.folder / attachment.instance / "block" / os.path.basename(path)
        (attachment.entry / "device").mkdir(parents=True)
        (attachment.entry / "device/serial").write_text(id.replace("-", "") + "\n")

    def pull_out(self, attachment):
        """Takes the device from its machine. Returns False if it is mounted."""
        if attachment.loop:
            try:
                os.close(os.open(attachment.loop.name, os.O_RDONLY | os.O_EXCL))
            except OSError:
                return False
            shutil.rmtree(attachment.entry, ignore_errors=True)
            attachment.loop.close()
        return True
