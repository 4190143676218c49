"""containerd's own configuration, as far as it decides where images are pulled from.

files          finds containerd's files, reads them with their imports, and reports those that it cannot see
config_toml    takes the registry settings from those files, as each release interprets them
process        finds containerd's process, and reads its environment
path_list      tests how the running containerd pulls, and whether it splits a list of directories
configuration  combines the files with that test, and with what containerd's API reports
checks         follows the result while the node runs, and checks that containerd reads the mirror's entries
patch          renders a suggested change to the files as a diff
"""
