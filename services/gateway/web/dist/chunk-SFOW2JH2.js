import{e as o}from"./chunk-PMQU3OGF.js";var r=()=>["Sys.Console","VM.Audit","VM.Migrate"].every(e=>o("/",e));export{r as a};
