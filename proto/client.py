#!/usr/bin/env python3
"""An example client: prints the id of the node on this machine, and the containers of its Docker.

    apt install python3-grpcio python3-protobuf protobuf-compiler
    protoc -Iproto --python_out=. disco.proto
    sudo python3 client.py /var/lib/disco/control.sock
"""

import sys

import disco_pb2  # type: ignore[import-not-found]
import grpc  # type: ignore[import-untyped]


def main(socket: str) -> None:
    # By default, gRPC sends the socket's path as the authority, which is not valid in HTTP/2.
    channel = grpc.insecure_channel(f"unix:{socket}", options=[("grpc.default_authority", "localhost")])
    machine = channel.unary_unary("/disco.v1.Disco/Machine", disco_pb2.MachineRequest.SerializeToString, disco_pb2.MachineReply.FromString)
    page = machine(disco_pb2.MachineRequest(containers_after=""), timeout=30)
    print(page.node)
    while True:
        for container in page.containers:
            print(container.name, container.state, container.ip)
        if not page.has_more:
            sys.exit(page.docker_trouble or 0)
        page = machine(disco_pb2.MachineRequest(containers_after=page.containers[-1].name), timeout=30)


if __name__ == "__main__":
    main(sys.argv[1]) if len(sys.argv) == 2 else sys.exit(__doc__)
