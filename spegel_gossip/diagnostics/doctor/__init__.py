"""The `doctor` command's checks of the host, an image and its registry, and the support bundle.

machine        checks that need no running node: directories, ports and containerd
disk           checks the free space on containerd's disk
docker         checks for Docker
image          the output of `doctor IMAGE`
upstream       the node's test of an anonymous pull from the registry, for `doctor IMAGE`
hidden_error   has containerd ask the registry again with a pod's login, for the plugin's `why`
causes         the table of causes that `doctor IMAGE` can report
common_causes  the remedies that the plugin's `why` gives too
certificates   explains a registry certificate whose CA is unknown
settings       the running node's settings, as typed values
bundle         builds the support bundle
"""
