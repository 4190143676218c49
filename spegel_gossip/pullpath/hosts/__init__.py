"""The `hosts.toml` files that point containerd at this mirror.

`files.write_hosts` adds the mirror, and `files.remove_hosts` takes it out. Nothing else changes these files.

files        writes, removes and inspects them
plan         decides what to change, without I/O
withheld     finds the folders in which an entry would do harm
document     edits the text of one file
entry        the mirror's table in that text
damaged      takes an entry out that another program has changed
certificate  makes or finds the certificate in that table
key          the key in that table, which a running mirror can replace
modes        the permissions of a file that has the key
exposure     replaces a key that other users can read
tables       finds the TOML tables in that text
disk         applies changes atomically
nerdctl      finds the folders that the mirror's own folders hide from nerdctl
aliases      copies their settings to where nerdctl finds them
docker       reads Docker's own registry settings
keeper       repairs the files while the node runs
watch        notices changes to them
settling     leaves folders alone while another program is at work on them
link         makes containerd 2.x read them without a restart
checks       finds mistakes that make containerd bypass the mirror
parsing      reads a file as containerd does
endpoints    lists the servers that containerd contacts for a registry
values       types of the settings
"""
