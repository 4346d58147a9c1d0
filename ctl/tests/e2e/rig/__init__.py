"""The libraries of the scenes: the driver of `disco`, machines, networks, and stand-ins for the outside."""
